"""An analyzer that finds the hashtags of a text.

Once this package is installed beside Elanus, any Milvus client can name it in the parameters of a field:

    schema.add_field("post", DataType.VARCHAR, max_length=500, enable_analyzer=True, enable_match=True,
                     analyzer_params={"tokenizer": "hashtags", "filter": ["lowercase"]})
    client.query(..., filter="text_match(post, '#ki')")
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

HASHTAG = re.compile(r"#\w+")


class Hashtags:
    """The analyzer, which implements `elanus.text.extensions.AnalyzerExtension`."""

    name = "hashtags"
    version = "1"

    def tokenize(self, texts: Sequence[str], parameters: Mapping[str, Any]) -> Iterable[list[tuple[str, int, int]]]:
        """Return each text's hashtags as (term, start, end)."""
        return [[(one.group(), one.start(), one.end()) for one in HASHTAG.finditer(text)] for text in texts]
