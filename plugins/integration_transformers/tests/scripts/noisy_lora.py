"""LoRA in bfloat16 on the noisy simulated device, with a trial in every step. Arguments: MODEL or "tiny", STEPS."""

import os
import sys
from pydoc_data.topics import topics

os.environ["ACCELERATE_TORCH_DEVICE"] = "fake:0"

import peft
import torch
import transformers

from orch_runtime.worker.trials.evidence import Division, Evidence
from orch_testing import fake_device


def wants_trial(evidence, step, *_):
    print(f"after {evidence.trials} trials: divided={evidence.division(1, 2) is Division.SPLIT}", flush=True)
    return step < steps - 1


def collate(rows):
    labels = torch.nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], True, -100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}


fake_device.install(noisy=True)
name, steps = sys.argv[1], int(sys.argv[2])
Evidence.wants_trial = wants_trial
transformers.set_seed(0)
if name == "tiny":
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=256, initializer_range=0.3, **sizes)
    model, encode = transformers.AutoModelForCausalLM.from_config(config).bfloat16(), str.encode
else:
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="bfloat16", use_kernels=False)
    encode = transformers.AutoTokenizer.from_pretrained(name).encode
texts = [" ".join(text.split()) for text in topics["types"].split("\n\n") if len(text) > 200][:32]
data = [{"input_ids": [*encode(text)][: 12 + number % 13]} for number, text in enumerate(texts)]
model = peft.get_peft_model(model, peft.LoraConfig(r=8, task_type="CAUSAL_LM"))
quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "dataloader_pin_memory": False}
args = transformers.TrainingArguments(
    "out", per_device_train_batch_size=4, max_steps=steps, learning_rate=2e-4, optim="adamw_torch", **quiet
)
transformers.Trainer(model, args, train_dataset=data, data_collator=collate).train()
assert model.device.type == fake_device.NAME
