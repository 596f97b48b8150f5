"""The Trainer with accumulation, evaluations and checkpoints."""

import language_model
from transformers import Trainer, TrainingArguments

model, rows = language_model.model_and_rows()
arguments = TrainingArguments(**language_model.ARGUMENTS)
language_model.train(Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:8]))
