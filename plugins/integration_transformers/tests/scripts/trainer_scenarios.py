"""Small trainings with the Trainer, each with something that a divided batch could get wrong. See test_scenarios.py."""

import copy
import time
from queue import SimpleQueue

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import _get_current_dispatch_mode
from torch.utils.data import BatchSampler, DataLoader, RandomSampler
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from orch_integration_transformers import plugin
from orch_runtime.worker.trials.constant_randomness import ConstantRandomness
from tests.support import scenarios
from tests.support.scenarios import note_size

BATCH = 9
_calls = SimpleQueue()  # not a number, whose changes orch would undo


def points(count, seed=1):
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return [{"x": row, "labels": (row[0] > 0).long() + (row[1] > 0.8).long()} for row in x]


def texts(count, seed=1):
    draw = torch.Generator().manual_seed(seed)
    rows = []
    for _ in range(count):
        ids, mask = (
            torch.randint(1, 20, (8,), generator=draw),
            torch.arange(8) < torch.randint(3, 9, (), generator=draw),
        )
        rows.append({"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)})
    return rows


class Net(nn.Module):
    def __init__(self, loss=F.cross_entropy, middle=nn.Tanh):
        super().__init__()
        self.layers, self.loss = nn.Sequential(nn.Linear(6, 8), middle(), nn.Linear(8, 3)), loss

    def forward(self, x, labels):
        if torch.is_grad_enabled():
            note_size(len(x))
        logits = self.layers(x)
        return {"loss": self.loss(logits, labels), "logits": logits}


class Language(GPT2LMHeadModel):
    def __init__(self):
        dropout = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
        super().__init__(GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=1, **dropout))
        self.transformer.wte.register_forward_pre_hook(lambda _, ids: note_size(len(ids[0])) if self.training else None)
        self.loss_type = "ForCausalLM"


class KeepsDistribution(Trainer):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.seen = 0

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        self.latest = torch.distributions.Categorical(logits=outputs["logits"].detach())
        self.seen += len(inputs["x"])
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"]

    def log(self, logs, *args):
        more = {"entropy": self.latest.entropy().sum().item(), "seen": self.seen} if "loss" in logs else {}
        super().log(logs | more, *args)


class KeepsLargeTensor(Trainer):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.model.maps = None

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        assert (model.maps is not None) or not self.state.global_step
        outputs = model(**inputs)
        model.maps = (torch.zeros(17 << 20, dtype=torch.uint8),)
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"]

    def log(self, logs, *args):
        if "loss" in logs:
            torch.save(copy.deepcopy(self.model).maps, "maps.pt")
        super().log(logs, *args)


class Wobbles(Trainer):
    """Like a nondeterministic kernel, it gives another loss and spread each time."""

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        _calls.put(None)
        error = 1e-6 * (_calls.qsize() % 40)
        self.spread = len(inputs["x"]) ** 2 + 5e4 * error
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"].double() + error


def train(make=Net, data=points, kind=Trainer, callbacks=(), **settings):
    torch.manual_seed(0)
    given = {"per_device_train_batch_size": BATCH, "num_train_epochs": 2, "learning_rate": 0.3, "optim": "sgd"}
    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    args = TrainingArguments("out", logging_steps=1, eval_strategy="epoch", **quiet, **given | settings)
    trainer = kind(make(), args, train_dataset=data(120), eval_dataset=data(30, 2), callbacks=[*callbacks])
    trainer.train()
    clocked = ("_runtime", "_per_second", "total_flos")
    log = [{key: value for key, value in row.items() if not key.endswith(clocked)} for row in trainer.state.log_history]
    weights = [one.flatten() for one in trainer.model.state_dict().values()]
    flops = trainer.state.total_flos
    return {
        "log": log,
        "flops": flops,
        "weights": weights,
        "own": [getattr(one, "own", None) for one in (trainer, *callbacks)],
    }


class Divides(Trainer):
    loss_is_scaled_for_ga = True

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        loss = outputs["loss"] / self.args.gradient_accumulation_steps
        return (loss, outputs) if return_outputs else loss


class Counts(Trainer):
    """It has totals of several kinds for training, and a list of its own for evaluations."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.own = {"calls": 0, "samples": 0, "loss": torch.zeros(()), "losses": [], "largest": 0.0, "evaluated": []}
        self.took = 0.0

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        began, own = time.perf_counter(), self.own
        outputs = model(**inputs)
        loss = outputs["loss"]
        if model.training:
            own["calls"] += 1
            own["samples"] += len(inputs["x"])
            own["loss"] += loss.detach()
            own["losses"].append(loss.item())
            own["largest"] = max(own["largest"], outputs["logits"].max().item())
            self.took += time.perf_counter() - began
        else:
            own["evaluated"].append(len(own["evaluated"]) * loss.item())
        return (loss, outputs) if return_outputs else loss


class Meters(Trainer):
    own = None

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        if model.training:
            self.own = [*(self.own or []), outputs["logits"].std().item()]
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"]


class Logs(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        if model.training:
            self.log({"size": outputs["logits"].abs().mean().item()})
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"]


class Events(TrainerCallback):
    def __init__(self):
        self.own = []

    def note(self, name, args, state):
        self.own.append([name, args.gradient_accumulation_steps, state.global_step, state.epoch])

    def on_epoch_begin(self, args, state, control, **_):
        self.note("epoch", args, state)

    def on_substep_end(self, args, state, control, **_):
        self.note("substep", args, state)

    def on_step_end(self, args, state, control, **_):
        self.note("step", args, state)


class Unequal(BatchSampler):
    """Batches of several sizes, in an order from a generator of its own."""

    def __iter__(self):
        for number, batch in enumerate(super().__iter__()):
            yield batch[number % 3 :]


class OwnSampler(Trainer):
    def get_train_dataloader(self):
        sampler = RandomSampler(self.train_dataset, generator=torch.Generator().manual_seed(4))
        return DataLoader(self.train_dataset, batch_sampler=Unequal(sampler, BATCH, drop_last=False))


class Doubling:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return ({**batch, "x": 2 * batch["x"]} for batch in self.loader)


class Wraps(Trainer):
    def get_train_dataloader(self):
        return Doubling(super().get_train_dataloader())


def contrastive(logits, labels):
    return F.cross_entropy(logits @ logits.T, torch.arange(len(logits)))


def weighted(logits, labels):
    return F.cross_entropy(logits, labels, torch.tensor([1.0, 2.0, 5.0]))


class MovesWeights(Net):
    def forward(self, x, labels):
        self.layers[0].bias.data.mul_(0.9)
        return super().forward(x, labels)


class Noise(nn.Module):
    def forward(self, x):
        return x + torch.randn_like(x)


class NoRoomForTrials(Net):
    def forward(self, x, labels):
        if isinstance(_get_current_dispatch_mode(), ConstantRandomness):
            raise torch.OutOfMemoryError
        return super().forward(x, labels)


class Replays(Trainer):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self._batches = iter(DataLoader(points(400, 3), BATCH))

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        loss = outputs["loss"] + (model(**next(self._batches))["loss"] if model.training else 0)
        return (loss, outputs) if return_outputs else loss


SCENARIOS = {
    "second stream": lambda: train(kind=Replays),
    "mean": train,
    "two micro-batches": lambda: train(gradient_accumulation_steps=2),
    "four micro-batches": lambda: train(gradient_accumulation_steps=4, callbacks=[Events()]),
    "divides by accumulation": lambda: train(kind=Divides, gradient_accumulation_steps=2),
    "tokens": lambda: train(Language, texts, include_num_input_tokens_seen="non_padding"),
    "tokens, two micro-batches": lambda: train(Language, texts, gradient_accumulation_steps=2),
    "totals": lambda: train(kind=Counts),
    "totals, two micro-batches": lambda: train(kind=Counts, gradient_accumulation_steps=2),
    "logs in compute_loss": lambda: train(kind=Logs, gradient_accumulation_steps=2),
    "batch sampler": lambda: train(kind=OwnSampler),
    "wrapped loader": lambda: train(kind=Wraps, gradient_accumulation_steps=3),
    "contrastive": lambda: train(lambda: Net(contrastive)),
    "contrastive, three micro-batches": lambda: train(lambda: Net(contrastive), gradient_accumulation_steps=3),
    "class weights": lambda: train(lambda: Net(weighted)),
    "sum": lambda: train(lambda: Net(lambda *both: F.cross_entropy(*both, reduction="sum") / 10)),
    "BatchNorm": lambda: train(lambda: Net(middle=lambda: nn.BatchNorm1d(8)), gradient_accumulation_steps=3),
    "standard deviation": lambda: train(kind=Meters),
    "unsendable object": lambda: train(kind=KeepsDistribution),
    "large tensor": lambda: train(kind=KeepsLargeTensor),
    "unrepeatable value": lambda: train(kind=Wobbles),
    "dropout": lambda: train(lambda: Net(middle=nn.Dropout)),
    "noise": lambda: train(lambda: Net(middle=Noise)),
    "no room for trials": lambda: train(NoRoomForTrials),
    "moves weights": lambda: train(MovesWeights),
    "moves weights, one sample": lambda: train(MovesWeights, per_device_train_batch_size=1, max_steps=2),
}


def adopt():
    plugin.orch_integrate(lambda name, act: act())


scenarios.main(SCENARIOS, adopt)
