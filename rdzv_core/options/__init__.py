"""Options: each is declared once, as an :class:`Option`; parser, errors and documentation use that declaration.

The handler's options are :data:`HANDLER_OPTIONS`, and each backend declares its own. :func:`read_options` reads both
from one configuration, since torchrun's ``--rdzv-conf`` has no sections.

The first of these that is set wins:

1. the configuration, under the option's own name;
2. the environment, as ``RDZV_`` and the name in capitals;
3. the configuration, under an alias (torchrun always sets ``timeout``, which must not override others);
4. the environment, under an alias;
5. a variable of another program, such as ``PET_NODE_RANK``;
6. the default.

Text from the configuration is percent-decoded, because ``--rdzv-conf`` splits at commas: ``%2C`` is a comma, ``%25``
a percent sign. Text from the environment is not decoded; an empty variable counts as not set. Both are cleaned as
:mod:`rdzv_core.text` describes.
"""

from rdzv_core.options.handler import HANDLER_OPTIONS, doubts, join_timeout_of, ttl_of
from rdzv_core.options.option import Derived, Kind, Option, environment_name, option_table
from rdzv_core.options.reading import OptionError, OptionValues, describe, read_options

__all__ = [
    "HANDLER_OPTIONS",
    "Derived",
    "Kind",
    "Option",
    "OptionError",
    "OptionValues",
    "describe",
    "doubts",
    "environment_name",
    "join_timeout_of",
    "option_table",
    "read_options",
    "ttl_of",
]
