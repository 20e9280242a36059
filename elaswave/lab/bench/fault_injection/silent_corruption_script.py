"""The script of `silent_corruption`: a perceptron with dropout and batch norm.

Arguments: WIDTH BATCH_SIZE BATCHES STEPS [SETTING...]
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave

INPUTS = 32
CLASSES = 10
SAMPLES = 16_384


def main() -> None:
    """Train the perceptron as one worker of an ElasWave job, with the sizes from the command line."""
    width, batch_size, batches_per_step, steps = map(int, sys.argv[1:5])
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES, INPUTS)
    labels = (inputs @ torch.randn(INPUTS, CLASSES) + torch.randn(SAMPLES, CLASSES)).argmax(1)
    loader = DataLoader(TensorDataset(inputs, labels), batch_size, shuffle=True)
    first_layers = nn.Linear(INPUTS, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Dropout(0.1)
    model = nn.Sequential(*first_layers, nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES))
    optimizer = torch.optim.AdamW(model.parameters())
    with elaswave.join(elaswave.load_config(None, sys.argv[5:])) as job:
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=batches_per_step, steps=steps):
            for batch_inputs, batch_labels in step:
                loss = nn.functional.cross_entropy(model(batch_inputs), batch_labels)
                loss.backward()
                step.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    main()
