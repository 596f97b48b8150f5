"""Supervised fine-tuning with LoRA, as TRL's examples have it: nothing here knows of orch."""

import json
import sys

from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, HfArgumentParser, set_seed
from trl import SFTConfig, SFTTrainer


def sums(numbers):
    return Dataset.from_list([{"text": f"{n} and {n % 7} make {n + n % 7}." + " Yes." * (n % 3)} for n in numbers])


(args,) = HfArgumentParser(SFTConfig).parse_args_into_dataclasses(sys.argv[1:])
set_seed(args.seed)
model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
lora = LoraConfig(r=4, task_type="CAUSAL_LM", fan_in_fan_out=True)
trainer = SFTTrainer(model, args, train_dataset=sums(range(90)), eval_dataset=sums(range(90, 100)), peft_config=lora)
trainer.train()
trainer.save_model()
if trainer.is_world_process_zero():
    with open(f"{args.output_dir}/log.json", "w") as file:
        json.dump({"log": trainer.state.log_history}, file)
