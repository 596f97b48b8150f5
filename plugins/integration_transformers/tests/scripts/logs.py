"""Training with TRL's Trainer or with Accelerate, which writes what it has logged as orch's curves should have it."""

import json
import sys
from pathlib import Path

import torch

from tests.support.frameworks import die_at


def write(entries):
    """Write entries of the form (steps so far, whether it was logged within the last of them, values)."""
    points = {}
    for steps, in_step, values in entries:
        for name, value in values.items():
            if name not in ("epoch", "step") and not name.endswith(("_runtime", "_per_second", "total_flos")):
                column = ("" if in_step else "eval/") + ("loss as logged" if name == "loss" else name)
                points.setdefault(column, {})[steps - in_step] = value
    Path("result.json").write_text(json.dumps(points))


def with_trl():
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Dies(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            die_at(state.global_step)

    torch.manual_seed(0)
    words = Tokenizer(models.WordLevel({f"w{index}": index for index in range(8)}, unk_token="w0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")
    config = LlamaConfig(vocab_size=8, hidden_size=4, intermediate_size=4, num_hidden_layers=1, num_attention_heads=1)
    data = Dataset.from_list([{"input_ids": torch.randint(2, 8, (3 + at % 5,)).tolist()} for at in range(48)])
    args = SFTConfig(
        "out", optim="sgd", learning_rate=0.1, logging_steps=2, eval_strategy="epoch", eval_on_start=True,
        save_strategy="no", report_to=[], use_cpu=True, bf16=False, gradient_checkpointing=False, disable_tqdm=True,
    )  # fmt: skip
    model = LlamaForCausalLM(config)
    trainer = SFTTrainer(model, args, None, data, data, processing_class=tokenizer, callbacks=[Dies()])
    trainer.train()
    trainer.log({"score": 0.5})
    if trainer.is_world_process_zero():
        write((row["step"], "loss" in row, row) for row in trainer.state.log_history)


def with_accelerate():
    from accelerate import Accelerator

    accelerator, entries, steps = Accelerator(cpu=True), [], 0
    accelerator.log({"baseline": 2})
    torch.manual_seed(0)
    model, loader = torch.nn.Linear(4, 1), torch.utils.data.DataLoader(torch.randn(48, 4), 8)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in range(3):
        for x in loader:
            loss = (model(x) - x[:, :1]).square().mean()
            accelerator.log({"early": loss.item()})
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            die_at(steps)
            accelerator.log({"loss": loss, "text": "no number", "image": x}, step=steps)
            entries.append((steps, True, {"early": loss.item(), "loss": loss.item()}))
        accelerator.log({"norms": {"weight": model.weight.detach().norm().numpy()}})
        entries.append((steps, False, {"norms/weight": model.weight.norm().item()}))
    accelerator.log({"score": 0.5})
    if accelerator.is_main_process:
        write([(0, False, {"baseline": 2}), *entries, (steps, False, {"score": 0.5})])


{"trl": with_trl, "accelerate": with_accelerate}[sys.argv[1]]()
