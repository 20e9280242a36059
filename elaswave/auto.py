"""Makes a script elastic that uses transformers, Accelerate or Lightning, or a library on top: import this first.

`elaswave run` and torchrun do the same for scripts that don't import elaswave.
"""

from elaswave.base.linux import require_linux
from elaswave.integrations.unedited import frameworks

require_linux()
frameworks.make_elastic_on_import()
