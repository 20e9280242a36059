"""A small world of images and words, trained from scratch: digits in four styles, a joint embedding, a generator.

It stands for CLIP and StyleGAN2, whose weights cannot be had everywhere. No loss ever sees the judges.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn import functional

from elaswave.config import Config, Model
from elaswave.continual.generator import (
    NUDGE,
    Objective,
    Restyling,
    Wording,
    embed_images,
    embed_texts,
    least_variation_loss,
    semantic_variations,
    trainable_copy,
)
from elaswave.continual.tasks import scikit_learn
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning.experiment import Experiment
from elaswave.lab.bench.continual_learning.perceptrons import optimizer_step
from elaswave.lab.bench.harness.result import at_least, at_most, paired_ratios, summary, values_by_contender

SIDE = 8
PIXELS = 64
DIGITS = 10
RESTYLED: Mapping[str, Callable[[Tensor], Tensor]] = {
    "plain": lambda images: images,
    "inverted": lambda images: 1 - images,
    "turned": lambda images: torch.rot90(images, 1, (2, 3)),
    "thick": lambda images: functional.max_pool2d(images, 3, 1, 1),
}
STYLES = tuple(RESTYLED)
ANY = "digit"  # the word for whatever digit it is
WIDTH = 64
NOISE = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    encoder_steps: int = 900
    generator_steps: int = 3000
    judge_steps: int = 1200


class Pictures:
    def __init__(self) -> None:
        """Load scikit-learn's digit images, scale their grey values to 0..1, and render them in every style."""
        images, digits = scikit_learn("datasets").load_digits(return_X_y=True)
        self.digits = torch.from_numpy(digits).long()
        plain = torch.from_numpy(images / 16).float().view(-1, 1, SIDE, SIDE)
        self.styled = torch.stack([draw(plain).flatten(1) for draw in RESTYLED.values()])  # (styles, images, pixels)

    def draw(self, count: int, noise: float, generator: torch.Generator) -> tuple[Tensor, Tensor, Tensor]:
        """Draw noisy images, (count, pixels), and return them with the style and the digit of each, (count,)."""
        chosen = torch.randint(0, len(self.digits), (count,), generator=generator)
        style = torch.randint(0, len(STYLES), (count,), generator=generator)
        images = self.styled[style, chosen]
        noisy = (images + noise * torch.randn(images.shape, generator=generator)).clamp(0, 1)
        return noisy, style, self.digits[chosen]


class SmallEncoders(nn.Module):
    """Encoders that map images, and texts like "thick 7" or "plain digit", to directions in one space."""

    def __init__(self) -> None:
        """Create a small convolutional image encoder, and a text encoder over a style and a digit."""
        super().__init__()
        self.image = nn.Sequential(
            nn.Unflatten(1, (1, SIDE, SIDE)),
            *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3, 2, 1), nn.ReLU(), nn.Flatten()),
            *(nn.Linear(512, 128), nn.ReLU(), nn.Linear(128, WIDTH)),
        )
        self.style = nn.Embedding(len(STYLES) + 1, 32)
        self.digit = nn.Embedding(DIGITS + 1, 32)
        self.text = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, WIDTH))

    def get_image_features(self, pixel_values: Tensor) -> Tensor:
        return self.image(pixel_values)

    def get_text_features(self, input_ids: Tensor) -> Tensor:
        """Embed texts given as (texts, 2) indices of a style and a digit. The index after the last one means any."""
        styles, digits = input_ids.unbind(1)
        return self.text(torch.cat([self.digit(digits), self.style(styles)], 1))


def tokenize(texts: Sequence[str]) -> dict[str, Tensor]:
    """Turn texts such as "thick 7" into (style, digit) indices. The word for any digit gets the index `DIGITS`."""
    words = [text.split() for text in texts]
    numbers = [(STYLES.index(style), DIGITS if digit == ANY else int(digit)) for style, digit in words]
    return {"input_ids": torch.tensor(numbers)}


class SmallGenerator(nn.Module):
    """A mapping network that stays as it is, and a synthesis network that is adapted."""

    def __init__(self) -> None:
        """Create a StyleGAN-like pair of perceptrons: from noise to latents, and from latents to pixels."""
        super().__init__()
        self.mapping = nn.Sequential(nn.Linear(NOISE, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2))
        self.synthesis = nn.Sequential(
            *(nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2)),
            *(nn.Linear(128, PIXELS), nn.Sigmoid()),
        )

    def latents(self, count: int, generator: torch.Generator) -> Tensor:
        return self.mapping(torch.randn((count, NOISE), generator=generator))

    def forward(self, latents: Tensor) -> Tensor:  # (samples, 64) -> (samples, pixels)
        return self.synthesis(latents)


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    encoders: SmallEncoders
    source: SmallGenerator
    style_judge: nn.Module  # (samples, pixels) -> logits of styles
    digit_judge: nn.Module


BATCH = 32
PRINTED_BATCH = 4  # the paper's, for its moments, which grow with the batch
CLIP_NORM = 1.0
FISHER_SAMPLES = 200
DECAY_SHARE = 0.25
"""The last share of the steps, in which the learning rate falls to 0. At the full rate, a few batches can spoil a fifth
of the images."""


def adapt(world: World, wording: Wording, objective: Objective, steps: int, generator: torch.Generator) -> nn.Module:
    """Train a copy of the source generator towards the style that `wording` describes, and return the copy.

    `objective` has the terms of the loss. The argument `generator` is the source of random numbers.
    """
    source = world.source
    fisher_latents = (source.latents(1, generator) for _ in range(FISHER_SAMPLES))
    restyling = Restyling(
        source, world.encoders, wording, objective, fisher_latents=fisher_latents, generator=generator
    )
    adapted = trainable_copy(source, generator)
    weights = [weight for weight in adapted.parameters() if weight.requires_grad]
    optimizer = torch.optim.Adam(weights, 2e-3, betas=(0.0, 0.99))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (1 - step / steps) / DECAY_SHARE))
    batch = BATCH if objective.centred else PRINTED_BATCH
    for _ in range(steps):
        optimizer.zero_grad()
        restyling.loss(adapted, source.latents(batch, generator)).backward()
        nn.utils.clip_grad_norm_(weights, CLIP_NORM)
        optimizer.step()
        schedule.step()
    return adapted


def find_wording(
    encoders: SmallEncoders, before: str, after: str, generator: torch.Generator, *, count: int = 6, steps: int = 2000
) -> Wording:
    """Embed the texts of the old and the new style, and learn `count` variations of the new one for `adapt`."""
    return semantic_variations(encoders, tokenize([before, after]), count=count, steps=steps, generator=generator)


def make_world(seed: int, scale: Scale) -> World:
    """Train all models of the experiment from scratch: the encoders, a generator of plain digits, and two judges.

    The judges are classifiers of an image's style and of its digit, which only rate the results.
    """
    generator = torch.Generator().manual_seed(seed)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        encoders = SmallEncoders()
        source = SmallGenerator()
        style_judge = _perceptron(4)
        digit_judge = _perceptron(DIGITS)
        critic = _perceptron(1, hidden=2)
    pictures = Pictures()
    _train_encoders(encoders, pictures, scale.encoder_steps, generator)
    _train_gan(source, critic, pictures.styled[0], scale.generator_steps, generator)
    _train_classifiers(style_judge, digit_judge, pictures, scale.judge_steps, generator)
    for module in (encoders, source.mapping, style_judge, digit_judge):
        module.requires_grad_(False)
    return World(encoders=encoders, source=source, style_judge=style_judge, digit_judge=digit_judge)


def save(world: World, wording: Wording, path: Path) -> None:
    """Write the encoders, the source generator and the styles' text embeddings to a file that `load` reads."""
    tensors = nn.ModuleDict({"encoders": world.encoders, "source": world.source}).state_dict()
    wording_tensors = {"wording.before": wording.before, "wording.changes": wording.changes}
    save_file({**tensors, **wording_tensors, "wording.loss": torch.tensor(wording.loss)}, path)


def load(path: str) -> tuple[SmallEncoders, SmallGenerator, Wording]:
    """Load the frozen encoders and generator, and the wording, from a file that `save` wrote.

    Raises ConfigError when the file cannot be read.
    """
    try:
        tensors = load_file(path)
        with torch.random.fork_rng(devices=[]):
            encoders = SmallEncoders()
            source = SmallGenerator()
        before, changes, loss = (tensors.pop(f"wording.{name}") for name in ("before", "changes", "loss"))
        nn.ModuleDict({"encoders": encoders, "source": source}).requires_grad_(False).load_state_dict(tensors)
    except (OSError, SafetensorError, RuntimeError, KeyError) as error:
        problem = f"cannot be read ({error}); make it with: elaswave bench continual --parts generator --keep FILE"
        raise ConfigError("model.base", path, problem) from error
    return encoders, source, Wording(before=before, changes=changes, loss=float(loss))


def _train_encoders(encoders: SmallEncoders, pictures: Pictures, steps: int, generator: torch.Generator) -> None:
    """Train the image and text encoders with a contrastive loss, as CLIP is trained."""
    logit_scale = nn.Parameter(torch.tensor(2.3))
    optimizer = torch.optim.Adam([*encoders.parameters(), logit_scale], 2e-3)
    for _ in range(steps):
        images, style, digit = pictures.draw(128, 0.08, generator)
        # Some captions leave out the digit (40 %) or else the style (15 %); the index after the last means "any".
        masking = torch.rand((2, 128), generator=generator)
        caption_digit = torch.where(masking[0] < 0.4, DIGITS, digit)
        caption_style = torch.where((masking[1] < 0.15) & (caption_digit < DIGITS), len(STYLES), style)
        caption_ids = caption_digit * (len(STYLES) + 1) + caption_style
        same_caption = (caption_ids[:, None] == caption_ids).float()
        scaled = logit_scale.exp().clamp(max=60) * embed_images(encoders, images)
        logits = scaled @ embed_texts(encoders, {"input_ids": torch.stack([caption_style, caption_digit], 1)}).T
        targets = same_caption / same_caption.sum(1, keepdim=True)
        optimizer_step(optimizer, -(targets * (logits.log_softmax(1) + logits.T.log_softmax(1))).sum(1).mean())


def _train_gan(source: SmallGenerator, critic: nn.Module, real: Tensor, steps: int, generator: torch.Generator) -> None:
    """Train the generator against the critic as a GAN, with a penalty on the critic's gradient at real images."""
    source_optimizer, critic_optimizer = (
        torch.optim.Adam(part.parameters(), 1e-3, betas=(0.0, 0.99)) for part in (source, critic)
    )
    for _ in range(steps):
        real_batch = real[torch.randint(0, len(real), (64,), generator=generator)].requires_grad_()
        with torch.no_grad():
            generated = source(source.latents(64, generator))
        real_logits = critic(real_batch)
        (gradient,) = torch.autograd.grad(real_logits.sum(), real_batch, create_graph=True)
        critic_loss = functional.softplus(-real_logits).mean() + functional.softplus(critic(generated)).mean()
        optimizer_step(critic_optimizer, critic_loss + gradient.square().sum(1).mean())
        optimizer_step(source_optimizer, functional.softplus(-critic(source(source.latents(64, generator)))).mean())


def _train_classifiers(
    style_judge: nn.Module, digit_judge: nn.Module, pictures: Pictures, steps: int, generator: torch.Generator
) -> None:
    """Train the two classifiers that rate generated images, one by their style and one by their digit."""
    optimizer = torch.optim.Adam([*style_judge.parameters(), *digit_judge.parameters()], 2e-3)
    for _ in range(steps):
        images, style, digit = pictures.draw(256, 0.05, generator)
        style_loss = functional.cross_entropy(style_judge(images), style)
        optimizer_step(optimizer, style_loss + functional.cross_entropy(digit_judge(images), digit))


def _perceptron(classes: int, hidden: int = 1) -> nn.Module:
    """Build a perceptron from an image's pixels to `classes` logits, with `hidden` hidden layers."""
    slope = 0.2 if hidden > 1 else 0.0  # leaky in the GAN's deeper critic, a plain ReLU in the classifiers
    inner = [part for _ in range(hidden - 1) for part in (nn.Linear(128, 128), nn.LeakyReLU(slope))]
    return nn.Sequential(nn.Linear(PIXELS, 128), nn.LeakyReLU(slope), *inner, nn.Linear(128, classes))


# A generator of plain digits learns to make thick ones from words alone: the parts of its objective, one by one.

STEPS = 400
JUDGED = 1000
STYLE = "thick"
VARIATIONS = 6

DIRECTION = "direction alone"
FULL = "moments, springs and relations"
LITERAL = "moments as printed"
OBJECTIVES: Mapping[str, Objective] = {
    DIRECTION: Objective(moments=False, elastic=0.0, relation=0.0, reach=0.0),
    LITERAL: Objective(centred=False, covariance=0.1, elastic=0.0, relation=0.0, reach=0.0),
    "moments, centred": Objective(elastic=0.0, relation=0.0),
    "moments and springs": Objective(relation=0.0),
    "moments and relations": Objective(elastic=0.0),
    "all but the reach": Objective(reach=0.0),
    "all but the noise": Objective(noise=0.0),
    FULL: Objective(),
}


def run(
    seed: int, scale: Scale, steps: int = STEPS, keep: Path | None = None
) -> tuple[dict[str, dict[str, float]], float]:
    """Adapt a generator of plain digits to thick ones with every objective, and rate the images of each.

    Returns the ratings by objective, with "source" for the generator before; and the final loss of the text's
    variations. `keep` is a file to `save` the trained encoders and the source generator to.
    """
    world = make_world(seed, scale)
    generator = torch.Generator().manual_seed(seed)
    wording = find_wording(world.encoders, f"{STYLES[0]} {ANY}", f"{STYLE} {ANY}", generator, count=VARIATIONS)
    if keep:
        save(world, wording, keep)
    ratings = {"source": rate_images(world, world.source, STYLES[0])}
    for name, objective in OBJECTIVES.items():
        generator.manual_seed(seed)
        ratings[name] = rate_images(world, adapt(world, wording, objective, steps, generator), STYLE)
    return ratings, wording.loss


@torch.no_grad()
def rate_images(world: World, generator: nn.Module, style: str) -> dict[str, float]:
    """Rate a generator's images: the share in the wanted style, their diversity, and the entropy of their digits."""
    images = generator(world.source.latents(JUDGED, torch.Generator().manual_seed(9)))
    embedded = embed_images(world.encoders, images)
    digits = world.digit_judge(images).softmax(1).mean(0)
    return {
        # share of images that the judge takes for the wanted style
        "success": float((world.style_judge(images).argmax(1) == STYLES.index(style)).float().mean()),
        # mean squared distance of their embeddings from the mean of these
        "diversity": float((embedded - embedded.mean(0)).square().sum(1).mean()),
        # entropy of the digits that the judge sees, in nats; 2.3 if equally frequent
        "digits": float(-(digits * digits.clamp_min(1e-9).log()).sum()),
    }


def part(seeds: Sequence[int], scale: Scale, keep: Path | None = None) -> Experiment:
    """Adapt the image generator with each loss of `OBJECTIVES` for all seeds, and return the ratings and targets.

    `keep` is a file to save the first seed's encoders and generator to.
    """
    runs = [run(seed, scale, keep=None if number else keep) for number, seed in enumerate(seeds)]
    ratings = values_by_contender([seed_ratings for seed_ratings, _ in runs])
    ratios = paired_ratios(ratings[FULL]["diversity"], ratings[DIRECTION]["diversity"])
    gap_to_minimum = max(abs(loss - least_variation_loss(VARIATIONS)) for _, loss in runs)
    return Experiment(
        bench="generator",
        about="A generator of plain digits learns thick ones from words alone.",
        contenders=summary({f"generator: {name}": figures for name, figures in ratings.items()}),
        targets=[
            at_most("generator: loss of variations apart from its least", gap_to_minimum, 0.005),
            at_least("generator: style success, mean", fmean(ratings[FULL]["success"]), 0.95),
            at_least("generator: diversity over that of the direction alone, mean", fmean(ratios), 1.2),
        ],
        notes=[
            "generator: digits and a joint embedding trained from scratch stand for StyleGAN2 and CLIP;"
            f" '{LITERAL}' neither centres moments nor divides them by the number of samples, the others do;"
            " centred moments come with a loss on how far each noisy image changes, the reach,"
            " which is not in the paper"
        ],
        config={"seeds": list(seeds), "steps": STEPS, "objectives": {n: asdict(o) for n, o in OBJECTIVES.items()}},
    )


# The adaptation of the small generator as a job of the runtime. Moments and relations are of a micro-batch, so the
# objective does not depend on how many workers there are.

LATENTS = 1 << 20


class Thickener:
    """The synthesis network as a job's model, which starts from the weights in the config's `base` file."""

    def __init__(self, config: Model) -> None:
        """Load the pretrained generator and encoders, and set up the loss that adapts the generator to a new style."""
        encoders, self._source, wording = load(config.base)
        # The weights suit micro-batches of 4. There is no EWC term, as no worker has the parameters of all layers.
        objective = Objective(covariance=1.0, elastic=0.0, relation=1.0, reach=0.0)
        self._restyling = Restyling(self._source, encoders, wording, objective)

    def layers(self) -> list[LayerSpec]:
        """Return the network's layers, which map (samples, 64) latents to (samples, pixels) images."""
        parts = list(self._source.synthesis)
        starts = range(0, len(parts), 2)
        return [LayerSpec(lambda n=n: _layer(parts[n], parts[n + 1]), name=f"layer.{n}") for n in starts]

    def loss_sum(self, images: Tensor, latents: Tensor) -> Tensor:
        """Return the loss times the number of elements in `latents`, which the job divides by."""
        return self._restyling.loss_of(images, latents) * latents.numel()


class Latents:
    def __init__(self, config: Config) -> None:
        self._source = load(config.model.base)[1]  # the generator, whose mapping network makes the latents

    def __len__(self) -> int:
        return LATENTS

    def sample(self, index: int) -> Tensor:
        """Return the latent with this index, (64,)."""
        return self._source.latents(1, torch.Generator().manual_seed(index))[0]

    def inputs_and_targets(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return the latents as both inputs and targets, as the loss needs the source's images of them."""
        return rows, rows

    def identity(self) -> str:
        return f"latents-{float(self.sample(0).double().sum()):.12g}"


def _layer(linear: nn.Module, activation: nn.Module) -> nn.Sequential:
    """Return a trainable copy of a layer with a little noise on its weights.

    The loss is on the direction in which images change, and has no gradient while the copy equals the original.
    """
    if not isinstance(linear, nn.Linear):
        raise TypeError(f"{type(linear).__name__}: a synthesis network has linear layers, each with an activation")
    trainable = nn.Linear(linear.in_features, linear.out_features)
    with torch.no_grad():
        for parameter, original in zip(trainable.parameters(), linear.parameters(), strict=True):
            parameter.copy_(original + NUDGE * torch.randn(parameter.shape))
    return nn.Sequential(trainable, copy.deepcopy(activation))
