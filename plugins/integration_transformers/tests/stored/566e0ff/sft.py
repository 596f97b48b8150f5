"""TRL's SFTTrainer on a tiny language model, with six steps in an epoch."""

import json
from pathlib import Path

import torch
from datasets import Dataset
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

WORDS = 8

torch.manual_seed(0)
words = Tokenizer(WordLevel({f"w{index}": index for index in range(WORDS)}, unk_token="w0"))
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")
config = LlamaConfig(
    vocab_size=WORDS, hidden_size=4, intermediate_size=4, num_hidden_layers=1, num_attention_heads=1, pad_token_id=0
)
rows = [{"input_ids": torch.randint(2, WORDS, (3 + index % 5,)).tolist()} for index in range(44)]
arguments = SFTConfig(
    "out",
    num_train_epochs=3,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    optim="sgd",
    learning_rate=0.1,
    logging_steps=5,
    save_strategy="no",
    report_to=[],
    use_cpu=True,
    bf16=False,
    gradient_checkpointing=False,
    disable_tqdm=True,
)
trainer = SFTTrainer(
    LlamaForCausalLM(config), arguments, train_dataset=Dataset.from_list(rows), processing_class=tokenizer
)
trainer.train()
names = ("step", "epoch", "loss", "learning_rate", "entropy", "mean_token_accuracy", "num_tokens", "train_loss")
result = {
    "weights": [one.tolist() for one in trainer.model.parameters()],
    "steps": trainer.state.global_step,
    "history": [{name: row[name] for name in names if name in row} for row in trainer.state.log_history],
}
Path("result.json").write_text(json.dumps(result))
