"""Splits a filter's text into its top-level AND clauses, so that each can be evaluated and reported alone."""

from __future__ import annotations

from typing import Final

from elanus.expr.parsing.lexer import Token, tokenize

_DEPTH: Final = {"(": 1, "[": 1, ")": -1, "]": -1}


def clauses_of(text: str) -> list[str]:
    """Return filters, as written in `text`, that all hold exactly when it does. Raises FilterError on a bad token."""
    tokens = tokenize(text)[:-1]
    depth, outer = 0, list[Token]()
    for token in tokens:
        if depth == 0:
            outer.append(token)
        depth += _DEPTH.get(token.kind, 0)
    if [token.kind for token in outer] == ["("]:
        return clauses_of(text[tokens[0].end : tokens[-1].start])
    joints = [token for token in outer if token.kind == "and"]
    if not joints or any(token.kind == "or" for token in outer):
        return [text.strip()] if tokens else []
    starts, ends = [0, *(joint.end for joint in joints)], [*(joint.start for joint in joints), len(text)]
    return [clause for start, end in zip(starts, ends, strict=True) for clause in clauses_of(text[start:end])]
