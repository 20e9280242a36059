"""Moves an image generator to a style that is known by words alone, and keeps its images different from one another.

Paper: https://arxiv.org/abs/2308.10554. A generator is any module from latents to images, and an encoder is anything
with the two methods of transformers' `CLIPModel` that `Encoder` names.

Moments and relations couple the samples of a batch: the mean of several batches' losses is another objective.

- `semantic_variations(encoder, tokens)` gives a `Wording`, whose `changes` lead from the first text to the second, and
  to six variations of it.
- `embed_images(encoder, pixel_values)` gives embeddings of length 1; an image's change is the difference of two.
- `moment_loss(image_changes, text_changes, covariance)`: both should have the same mean direction and spread.
- `relation_loss(before, after)`: images that were alike should stay so.
- `reach_loss(image_changes, text_change, reach)`: a loss for each image that covers less than this share of the text's
  change.

`Restyling` adds these losses and EWC, with the weights of an `Objective`. Three things depart from the paper:

- Moments are centred, because the printed ones make small generators collapse.
- Nothing then says how far images should change, and they stop about half-way. The reach carries each of them further.
- A generator soon finds faint patterns that only the encoder takes for the new style, and rounding decides which ones.
  So the reach is that of images with `noise`, from torch's generator or from `Restyling(..., generator=)`.
"""

import copy
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn import functional
lazy from transformers.utils.constants import OPENAI_CLIP_MEAN, OPENAI_CLIP_STD

from elaswave.continual.ewc import EWC, mean_squares
from elaswave.errors import ConfigError


class Encoder(Protocol):
    """A model that embeds images and texts, such as CLIP.

    Both methods return (samples, width) features, or an output that has them as its `pooler_output`.
    """

    get_image_features: Callable[..., Any]  # of pixel_values=
    get_text_features: Callable[..., Any]  # of what a tokenizer returns, as keywords


def embed_images(encoder: Encoder, pixel_values: Tensor) -> Tensor:
    """Return the images' embeddings, (samples, width), each of length 1."""
    return _unit_rows(encoder.get_image_features(pixel_values=pixel_values))


def embed_texts(encoder: Encoder, tokens: Mapping[str, Any]) -> Tensor:
    """Return the texts' embeddings, (texts, width), each of length 1."""
    return _unit_rows(encoder.get_text_features(**tokens))


def _unit_rows(output: Any) -> Tensor:
    features = output if isinstance(output, Tensor) else output.pooler_output
    return functional.normalize(features.float(), dim=1)


def clip_pixels(images: Tensor, size: int = 224) -> Tensor:
    """Resize and normalize square images (samples, 1 or 3, side, side) with values from 0 to 1 for CLIP.

    CLIP's own image processor would cut off their gradients.
    """
    resized = functional.interpolate(images, (size, size), mode="bicubic", antialias=True)
    mean, deviation = images.new_tensor([OPENAI_CLIP_MEAN, OPENAI_CLIP_STD])[..., None, None]
    return (resized - mean) / deviation


# -- the first stage: text embeddings ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Wording:
    """The text embeddings that describe a change of style."""

    before: Tensor  # (width,) embedding of what images are
    changes: Tensor  # (variations + 1, width) from there to what they are to be, and to its variations
    loss: float  # the final loss of the variations, without its diversity term


def semantic_variations(
    encoder: Encoder,
    tokens: Mapping[str, Any],
    *,
    count: int = 6,
    steps: int = 2000,
    generator: torch.Generator | None = None,
) -> Wording:
    """Learn embeddings that mean what the wanted style's text means, and differ from one another.

    Args:
        tokens: the tokens of two texts, as from `tokenizer(["a dog", "a cat"], padding=True, return_tensors="pt")`:
            what the images are, and what they are to be.
        count: the number of variations.
        generator: a random generator on the CPU, which draws the variations' first values.

    Raises:
        ConfigError: there are not two texts that differ, or the count is below 2 or not below the embeddings' width.
    """
    with torch.no_grad():
        texts = embed_texts(encoder, tokens)
    if len(texts) != 2 or torch.allclose(texts[0], texts[1]):
        raise ConfigError("tokens", f"{len(texts)} texts", "give two that differ: what images are, and are to be")
    before, target = texts
    if not 2 <= count < len(target):
        raise ConfigError("count", count, f"use 2 to {len(target) - 1} variations for embeddings of this width")
    offsets = torch.randn((count, len(target)), generator=generator).to(target.device).requires_grad_()
    optimizer = torch.optim.Adam([offsets], 2e-3, betas=(0.0, 0.99))
    with torch.enable_grad():
        for _ in range(steps):
            optimizer.zero_grad()
            variation_loss(target, offsets).backward()
            optimizer.step()
    learned = offsets.detach()
    return Wording(
        before=before,
        changes=torch.cat([target[None], variations(target, learned)]) - before,
        loss=float(variation_loss(target, learned, diversity=0.0)),
    )


def variations(target: Tensor, offsets: Tensor) -> Tensor:
    """Return variations of a text's embedding `target`, (width,): one in the direction of each row of `offsets`.

    Each lies at a distance of `target`'s own norm from it. The result is (variations, width).
    """
    return target + target.norm() * functional.normalize(offsets, dim=1)


def variation_loss(target: Tensor, offsets: Tensor, diversity: float = 1.0) -> Tensor:
    """Return a scalar loss that keeps variations close to the text and apart from one another. Needs at least two.

    `diversity`: weight of the mean absolute cosine between offsets. `least_variation_loss` is the least value.
    """
    directions = functional.normalize(offsets, dim=1)
    first, second = torch.triu_indices(len(offsets), len(offsets), 1)
    overlap = (directions @ directions.T)[first, second].abs().mean()
    distance = 1 - functional.cosine_similarity(variations(target, offsets), target[None], dim=1)
    return distance.mean() + diversity * overlap


def least_variation_loss(count: int) -> float:
    """Return the minimum of `variation_loss` for K = `count` variations: 1 - sqrt((1 + 1 / sqrt K) / 2).

    It holds for any text whose embedding is wider than K.
    """
    return 1 - math.sqrt((1 + 1 / math.sqrt(count)) / 2)


# -- the second stage: losses of embeddings ----------------------------------------------------------------------


def direction_loss(images: Tensor, text: Tensor) -> Tensor:
    """Return the mean cosine distance of each image's change, (samples, width), from the text's change, (width,).

    This scalar loss is the baseline that the paper compares with.
    """
    return (1 - functional.cosine_similarity(images, text[None], dim=1)).mean()


def moment_loss(images: Tensor, texts: Tensor, covariance: float, *, centred: bool = True) -> Tensor:
    """Return a scalar loss that gives the changes of images the mean direction and spread of the changes of texts.

    As printed in the paper, second moments are neither centred nor divided by the numbers of samples: a batch's mean
    then outweighs its spread, and small models collapse. That is `centred=False`; the default departs from the paper.

    `images` are (samples, width), `texts` (variations + 1, width). `covariance`: weight of the second moments.
    """
    mean = 1 - functional.cosine_similarity(images.mean(0), texts.mean(0), dim=0)
    return mean + covariance * (_second_moment(images, centred) - _second_moment(texts, centred)).norm()


def _second_moment(rows: Tensor, centred: bool) -> Tensor:
    """Return the covariance matrix of the rows; without `centred`, the plain sum of their outer products."""
    if not centred:
        return rows.T @ rows
    rows = rows - rows.mean(0)
    return rows.T @ rows / len(rows)


def relation_loss(source: Tensor, adapted: Tensor) -> Tensor:
    """Return the mean KL divergence of each image's similarities to all others, before and after the adaptation.

    This scalar loss keeps images alike that were alike before.

    Both are (samples, width) embeddings of images from the same latents.
    """
    before, after = ((rows @ rows.T).log_softmax(1) for rows in (source, adapted))
    return functional.kl_div(after, before, log_target=True, reduction="batchmean")


def reach_loss(images: Tensor, text: Tensor, reach: float) -> Tensor:
    """Return a scalar loss for images whose change covers less than the share `reach` of the text's change.

    `images` are (samples, width), and `text` is (width,).

    It is not in the paper. A cosine asks for no length, and neither do centred moments: without this loss, images stop
    anywhere on the way to the new style.
    """
    covered = images @ text / text.square().sum()
    return (reach - covered).relu().square().mean()


# -- the second stage: the loss of a generator -------------------------------------------------------------------

NUDGE = 1e-3
"""Scale of the noise that moves an adapted generator away from its source at the start: where they are equal, no
direction has a gradient."""
REACH_WEIGHT = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Objective:
    """The terms of a generator's loss and their weights, which suit the bench's small models and batches of 32."""

    moments: bool = True  # without, each change alone counts, to which the paper compares
    centred: bool = True
    covariance: float = 60.0
    elastic: float = 3e3  # weight of the EWC penalty on changes of the source's weights
    relation: float = 3.0
    reach: float = 0.57  # see `reach_loss`; 0: none
    noise: float = 0.5  # deviation, on the images whose reach counts: without it, faint patterns fool the encoder


def trainable_copy(source: nn.Module, generator: torch.Generator | None = None) -> nn.Module:
    """Return a copy of `source` to adapt, with a little noise on its unfrozen parameters.

    `generator` draws the noise, and is on the CPU.
    """
    adapted = copy.deepcopy(source)
    with torch.no_grad():
        for weight in _trained(adapted).values():
            weight.add_(torch.randn(weight.shape, generator=generator).to(weight), alpha=NUDGE)
    return adapted


class Restyling:
    """The loss of an adapted generator: directional moments, relations, and an EWC penalty.

    Args:
        source: the generator as it was, from latents to images. Freeze what is not to be adapted, such as a mapping
            network, and nothing else.
        encoder: the model that embeds images; frozen, and in `eval()`.
        wording: the result of `semantic_variations`.
        fisher_latents: batches of one latent each, at which it is measured how much each weight matters.
        to_pixels: a differentiable function from the generator's images to the encoder's `pixel_values`, such as
            `clip_pixels`.
        generator: a random generator on the CPU, which draws the objective's noise.

    Raises:
        ConfigError: the objective has an EWC penalty, but there are no latents or no weights for it.
    """

    def __init__(
        self,
        source: nn.Module,
        encoder: Encoder,
        wording: Wording,
        objective: Objective | None = None,
        *,
        fisher_latents: Iterable[Tensor] = (),
        to_pixels: Callable[[Tensor], Tensor] = lambda images: images,
        generator: torch.Generator | None = None,
    ) -> None:
        """Store the parts of the loss. If it has an elastic term, measure the importance of the source's weights."""
        self._generator = generator
        self._source = source
        self._encoder = encoder
        self._to_pixels = to_pixels
        self._objective = objective or Objective()
        self._texts = wording.changes  # row 0 is the wanted change of the text, the others are its variations
        self._ewc = EWC(2 * self._objective.elastic)  # `EWC` halves its penalty, and the paper doesn't
        if not self._objective.elastic:
            return
        latents = list(fisher_latents)
        weights = _trained(source)
        if not latents or not weights:
            why = "needs fisher_latents, and a source whose adapted weights aren't frozen; 0 does without springs"
            raise ConfigError("Objective.elastic", self._objective.elastic, why)
        similarities = ((self._embed(source(latent)) @ wording.before).sum() for latent in latents)
        self._ewc.consolidate(mean_squares(weights, similarities), weights)

    def _embed(self, images: Tensor) -> Tensor:
        return embed_images(self._encoder, self._to_pixels(images))

    def loss(self, adapted: nn.Module, latents: Tensor) -> Tensor:
        """Return the scalar loss for a batch of at least two latents. `adapted` is a `trainable_copy` of the source."""
        loss = self.loss_of(adapted(latents), latents)
        return loss + self._ewc.penalty(dict(adapted.named_parameters())) if self._objective.elastic else loss

    def loss_of(self, images: Tensor, latents: Tensor) -> Tensor:
        """Return the scalar loss without the elastic penalty, for images that were already generated from `latents`."""
        objective = self._objective
        with torch.no_grad():
            before = self._embed(self._source(latents))
        after = self._embed(images)
        changes = after - before
        if objective.moments:
            loss = moment_loss(changes, self._texts, objective.covariance, centred=objective.centred)
        else:
            loss = direction_loss(changes, self._texts[0])
        if objective.relation:
            loss = loss + objective.relation * relation_loss(before, after)
        if objective.reach and objective.noise:
            noise = objective.noise * torch.randn(images.shape, generator=self._generator).to(images)
            changes = self._embed(images + noise) - before
        if objective.reach:
            loss = loss + REACH_WEIGHT * reach_loss(changes, self._texts[0], objective.reach)
        return loss


def _trained(generator: nn.Module) -> dict[str, Tensor]:
    return {name: weight for name, weight in generator.named_parameters() if weight.requires_grad}
