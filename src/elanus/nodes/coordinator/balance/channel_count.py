"""The number of pchannels. The store has a record for each, so the count survives restarts and never falls."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.meta.records import PCHANNELS
from elanus.meta.store import MetaStore

STANDALONE_CHANNELS: Final = 4
CLUSTER_CHANNELS: Final = 16


class ChannelCountError(ElanusError):
    """`log.pchannel_count` is below the store's number of channels. Nothing was changed."""

    code = 10
    action = Action.UNSUPPORTED


async def resolve_channel_count(meta: MetaStore, configured: int, *, is_cluster: bool) -> int:
    """Return the number of pchannels to serve. `configured` is the setting, or 0 if it is unset.

    Raises ChannelCountError if it is too low, since the shards on the other channels would have no owner.
    """
    names = {item.key.removeprefix(PCHANNELS).partition("/")[0] for item in await meta.range(PCHANNELS)}
    stored = max((int(name.rpartition("_")[2]) + 1 for name in names), default=0)
    if 0 < configured < stored:
        raise ChannelCountError(
            f"log.pchannel_count is {configured}, but the store has {stored} channels, and none can be removed: "
            f"unset it, or set it to at least {stored}"
        )
    return max(stored, configured) or (CLUSTER_CHANNELS if is_cluster else STANDALONE_CHANNELS)
