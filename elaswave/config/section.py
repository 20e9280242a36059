"""The base of all sections of the settings, and the types of values that they share."""

from enum import StrEnum
from typing import Annotated, Literal, get_args, get_origin

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator

from elaswave.config.readers import ReadBy, Reader

OF_ANY_JOB = ReadBy(Reader.ANY_JOB)
OF_AGENT = ReadBy(Reader.ANY_JOB, Reader.AGENT)
OF_PIPELINE = ReadBy(Reader.PIPELINE)

PositiveInt = Annotated[int, Field(ge=1)]
Count = Annotated[int, Field(ge=0)]
Seconds = Annotated[float, Field(gt=0, le=86_400)]
Share = Annotated[float, Field(ge=0, lt=1)]
Option = bool | int | float | str | tuple[int | float, ...]  # of an optimizer or scheduler


class Section(BaseModel):
    """Base of all sections: frozen, and unknown keys are errors. Each setting declares its `readers`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    @field_validator("*", mode="before")
    @classmethod
    def _accept_any_case(cls, value: object, info: ValidationInfo) -> object:
        """Lower the case of a value that is one of its setting's choices, so that `BF16` counts as `bf16`."""
        if isinstance(value, str) and cls._is_choice(info.field_name or "", value.lower()):
            return value.lower()
        return value

    @classmethod
    def _is_choice(cls, key: str, word: str) -> bool:
        """Tell whether a word is one of a setting's choices. Sections add those that no type lists."""
        kind = cls.model_fields[key].annotation
        if get_origin(kind) is Literal:
            return word in get_args(kind)
        return isinstance(kind, type) and issubclass(kind, StrEnum) and word in list(kind)
