"""The option of this plugin."""

from __future__ import annotations

from rdzv_core.options import Option

OPTIONS: tuple[Option, ...] = (
    Option(
        name="warm_workers",
        kind="flag",
        default=False,
        needs_launcher=True,
        sentence="Whether standby processes run the script's imports in advance, so that workers restart faster.",
    ),
)
