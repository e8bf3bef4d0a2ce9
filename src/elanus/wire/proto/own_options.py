"""Elanus's own options in Milvus's messages, in maps that other servers and clients ignore. Each is set to `ON`."""

from __future__ import annotations

from typing import Final

ON: Final = "true"
KEEP_KEYS: Final = "elanus.keep_keys"
KEEP_OUTPUTS: Final = "elanus.keep_outputs"
"""Both in the properties of the MsgBase of an Insert or Upsert. See `nodes.proxy.writes.supplied_values`."""
KEEP_HIDDEN_KEYS: Final = "elanus.keep_hidden_keys"
"""Likewise: a dynamic key may have a field's name. Also in the `reserved` map of the response to Connect."""
LONG_KEYS: Final = "elanus.long_keys"
"""In the properties of the MsgBase of a CreateCollection."""
SHORT_KEYS: Final = "elanus.short_keys"
"""In the extra_info of the status in the response to DescribeCollection."""
ACCEPTS_EXTRA_INPUTS: Final = "elanus.extra_input_fields"
"""In the `reserved` map of the response to Connect. Other servers would ignore that parameter of an embedding."""
APPLIES_PROMPTS: Final = "elanus.apply_prompts"
"""Likewise."""
ACCEPTS_DYNAMIC_INPUTS: Final = "elanus.dynamic_inputs"
"""In the same map: a BM25 function's extra inputs may include the dynamic field."""
