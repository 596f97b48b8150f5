"""One step of an Accelerate loop, in which the two ranks have the gradients 0.5 and 8. It prints the new weight."""

import torch
from accelerate import Accelerator

accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
loader = torch.utils.data.DataLoader(torch.tensor([[0.5]] * 6 + [[8.0]] * 6), batch_size=6)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0), loader)
for _ in range(1):
    for inputs in loader:
        accelerator.backward(model(inputs).mean())
        optimizer.step()
        optimizer.zero_grad()
accelerator.print(f"weight {model.weight.item():.3f}")
