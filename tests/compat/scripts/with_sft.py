"""TRL's SFTTrainer, on rows that have their tokens already."""

import language_model
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

model, rows = language_model.model_and_rows()
words = Tokenizer(models.WordLevel({str(number): number for number in range(32)}, "0"))
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
data = Dataset.from_list([{"input_ids": row["input_ids"]} for row in rows])
arguments = SFTConfig(**language_model.ARGUMENTS, gradient_checkpointing=False)
trainer = SFTTrainer(model, arguments, train_dataset=data, eval_dataset=data.take(8), processing_class=tokenizer)
language_model.train(trainer)
