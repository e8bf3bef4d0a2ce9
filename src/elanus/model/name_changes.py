"""When the names of a collection's fields and dynamic keys last changed their meaning."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema

DROPPED_NAMES_MAX: Final = 256


class NameChanges(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """By name, the timestamp below which it meant something else. A name that meant nothing is not listed."""

    dropped_at: dict[str, int] = {}
    """It meant a field that was dropped, the dynamic field included, or a struct array that lost a sub-field."""
    shadowed_at: dict[str, int] = {}
    """It meant a dynamic key, and is now a field."""
    forgotten_at: int = 0
    """The last drop that is no longer listed."""

    @property
    def last_dropped_at(self) -> int:
        return max((self.forgotten_at, *self.dropped_at.values()))

    @property
    def last_changed_at(self) -> int:
        return max((self.last_dropped_at, *self.shadowed_at.values()))

    def after(self, old: CollectionSchema, new: CollectionSchema, timestamp: int) -> NameChanges:
        """Return these changes, and those of a schema change at `timestamp`."""
        old_names, new_names = _name_fields(old), _name_fields(new)
        dropped_at = self.dropped_at | {
            name: timestamp for field_id, name in old_names.items() if field_id not in new_names
        }
        shadowed_at = {name: at for name, at in self.shadowed_at.items() if name in new_names.values()}
        if keys_ended_at := timestamp if old.dynamic is not None else dropped_at.get(DYNAMIC_FIELD_NAME, 0):
            added = sorted(set(new_names.values()) - {*old_names.values(), DYNAMIC_FIELD_NAME})
            shadowed_at |= dict.fromkeys(added, keys_ended_at)
        forgotten_names = sorted(dropped_at, key=dropped_at.__getitem__)[:-DROPPED_NAMES_MAX]
        forgotten_at = max((self.forgotten_at, *map(dropped_at.pop, forgotten_names)))
        return NameChanges(dropped_at=dropped_at, shadowed_at=shadowed_at, forgotten_at=forgotten_at)


def _name_fields(schema: CollectionSchema) -> dict[int, str]:
    """Return the name by which a read reaches each field id."""
    return {field.field_id: field.struct_name or field.name for field in schema.fields}
