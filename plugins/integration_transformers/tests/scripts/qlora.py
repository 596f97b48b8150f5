"""QLoRA under the Trainer, on a GPU if there is one: nothing here knows of orch.

qlora.py BASE OUTPUT STEPS [EXPORT]

With EXPORT, it also builds a second model from that file and the configurations alone, and saves the logits of both.
"""

import sys

import torch
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, Trainer, TrainingArguments, set_seed

base, output, steps, *export = sys.argv[1:]
on_gpu = torch.cuda.is_available()


def adapted(folder, **options):
    quantized = AutoModelForCausalLM.from_pretrained(folder, device_map={"": 0 if on_gpu else "cpu"}, **options)
    rank = 1024 if on_gpu else 64  # optimizer state has 8 bits from 4,096 elements on, and is paged from 100,000
    lora = LoraConfig(r=rank, target_modules="all-linear", task_type="CAUSAL_LM")
    return get_peft_model(prepare_model_for_kbit_training(quantized), lora)


set_seed(0)
nf4 = BitsAndBytesConfig(
    load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=torch.bfloat16
)
model = adapted(base, quantization_config=nf4)
ids = (torch.randint(40, (64, 1)) + torch.arange(9)) % 40
rows = [{"input_ids": row, "labels": row} for row in ids]
args = TrainingArguments(
    output,
    max_steps=int(steps),
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    optim="paged_adamw_8bit",
    learning_rate=1e-3,
    lr_scheduler_type="constant",
    eval_strategy="steps",
    eval_steps=7,
    save_steps=20,
    save_total_limit=1,
    use_cpu=not on_gpu,
    full_determinism=on_gpu,
    report_to="none",
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows[:16])
for module in model.modules():
    module.support_avx512bf16_for_cpu = False  # or else an evaluation rounds the scales on such a CPU
trainer.train()
trainer.save_model()
assert {state["state1"].dtype for state in trainer.optimizer.state.values()} == {torch.uint8}
assert any(getattr(state["state1"], "is_paged", False) for state in trainer.optimizer.state.values()) == on_gpu

if export:
    saved = load_file(export[0])
    weights = {key.removeprefix("base_model.model.").replace(".base_layer", ""): one for key, one in saved.items()}
    model.config.save_pretrained("loaded")
    save_file({key: one for key, one in weights.items() if "lora_" not in key}, "loaded/model.safetensors")
    loaded = adapted("loaded")
    loaded.load_state_dict({key: one for key, one in saved.items() if "lora_" in key}, strict=False)
    torch.save([one.train()(ids.to(one.device)).logits.detach() for one in (model, loaded)], "logits.pt")
    save_file(model.state_dict(), "plain.safetensors")
