"""What is said of built-in models without building them is what building them finds."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.config import Model
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.build import KNOWN, build_model
from elaswave.engines.pipeline.models.shape import shape_of
from elaswave.errors import ConfigError

BUILT_IN = sorted(KNOWN.keys() - {"transformers"})


@settings(max_examples=25, deadline=None)
@given(
    st.sampled_from(BUILT_IN),
    st.integers(1, 3),
    st.sampled_from([4, 12, 64]),
    st.sampled_from([256, 300, 2000]),
    st.sampled_from([(4, 1), (16, 2), (64, 4)]),
    st.booleans(),
    st.integers(1, 11),
)
def test_the_shape_is_what_the_layers_are(name, layers, width, vocabulary, image, tied, classes):
    config = Model(
        name=name,
        layers=layers,
        width=width,
        heads=4,
        sequence_length=image[0],
        patch=image[1],
        vocabulary=vocabulary,
        tied=tied,
        classes=classes,
    )
    shape = shape_of(config)
    built = Layers(build_model(config, 1), seed=1)
    assert shape == built.profile()
    assert shape.num_layers == built.num_layers
    assert shape.num_layers == layers + 2


@pytest.mark.parametrize("name", BUILT_IN)
def test_the_default_shape_of_every_model_is_known(name):
    config = Model(name=name, sequence_length=64)
    shape = shape_of(config)
    assert shape == Layers(build_model(config, 1), seed=1).profile()


def test_nothing_is_said_of_other_models():
    assert shape_of(Model(name="package.module:Class")) is None


@pytest.mark.parametrize(
    ("changes", "key"), [({"sequence_length": 65}, "model.sequence_length"), ({"patch": 3}, "model.patch")]
)
def test_sizes_without_a_model_are_refused(changes, key):
    config = Model(name="mixer").model_copy(update={"sequence_length": 64, **changes})
    for refused in (shape_of, lambda config: build_model(config, 1)):
        with pytest.raises(ConfigError) as caught:
            refused(config)
        assert caught.value.key == key
