"""Recognizes, masks and removes the keys of model providers among a function's parameters.

Every user can describe a collection, so no key may enter a schema. A key is the value of a parameter such as "api_key",
or the login or a query value such as `?key=` of a URL. `credential` only names a key of the server. Schemas of earlier
releases may hold keys: those stay stored, and clients get `MASK`, which counts as a key wherever it is sent back.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from elanus.base.addresses import split_login
from elanus.functions.parameters import Parameters, lowercase_keys
from elanus.functions.providers.documented import EMBEDDING_USAGE
from elanus.model.errors import BadParameterError
from elanus.model.schema import CollectionSchema, FunctionSchema

MASK: Final = "***"
ADDRESS_PARAMETERS: Final = ("endpoint", "url")
"""Two names for one thing. The first one wins."""
_KEY_NAME: Final = re.compile(
    r"(key|keyid|token|secret|password|passwd|pwd|auth|authorization|bearer|sig|signature|credentials?json|credentials"
    r"|headers?)$"
)
_QUERY_KEY_NAMES: Final = ("code", "credential", "xamzcredential", "xgoogcredential")
"""Further names that only a URL's query has for a key."""
_SEPARATORS: Final = re.compile(r"[^a-z]")
_SCHEME: Final = re.compile(r"\s*(?:[A-Za-z][\w+.-]*://)?")
_QUERY_PAIR: Final = re.compile(r"([?&;#])([^?&;#=]*)=([^&#]+)")


def list_keys(params: Mapping[str, str]) -> list[str]:
    """Return the names of the parameters that hold a key or its mask."""
    return [name for name, value in params.items() if _holds_key(name, value)]


def mask_keys(params: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters with `MASK` in place of each key."""
    masked = {name: MASK if _names_key(name) else mask_url(params[name]) for name in list_keys(params)}
    return {**params, **masked}


def remove_keys(params: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters without keys and masks. A URL keeps its other parts."""
    keys = list_keys(params)
    urls = {name: _strip_url(params[name]) for name in keys if not _names_key(name)}
    return {name: urls.get(name, value) for name, value in params.items() if name in urls or name not in keys}


def mask_schema(schema: CollectionSchema) -> CollectionSchema:
    """Return the schema as a client may see it."""
    if not any(list_keys(function.params) for function in schema.functions):
        return schema
    return replace(schema, functions=tuple(replace(one, params=mask_keys(one.params)) for one in schema.functions))


def keep_stored_keys(function: FunctionSchema, stored: FunctionSchema | None) -> FunctionSchema:
    """Return a function that a client has sent, with the keys of its `stored` version in place of their masks.

    Raises BadParameterError for any other key or mask, and for a stored one that would go to another endpoint.
    """
    is_same_endpoint = stored is not None and _locate(stored.params) == _locate(function.params)
    known = lowercase_keys(stored.params) if stored is not None and is_same_endpoint else {}
    masks, kept = mask_keys(known), {}
    for name in list_keys(function.params):
        value = function.params[name]
        if value not in (known.get(name.lower()), masks.get(name.lower())):
            what = f"the mask {MASK} of a key that is not stored for this endpoint" if MASK in value else "a key"
            raise BadParameterError(
                f"the parameter {name} of function {function.name} has {what}, and a schema takes no key, since every "
                f"user can read it: remove the key, and {advise_on_key(function.params)}"
            )
        kept[name] = known[name.lower()]
    return replace(function, params={**function.params, **kept}) if kept else function


def advise_on_key(params: Mapping[str, str]) -> str:
    """Return how to give the server the key of this function's provider."""
    usage = EMBEDDING_USAGE.get(Parameters(params).text("provider").lower())
    variables = " and ".join(usage.key_variables) if usage else ""
    return f"set {variables or 'its variable'} for the server, or name a key of its models.keys_file with credential"


def list_url_keys(url: str) -> list[str]:
    """Return the keys in a URL, both as they are written there and decoded."""
    _, login, rest = _split_url(url)
    keys = [login, *(pair[3] for pair in _QUERY_PAIR.finditer(rest) if _is_query_key(pair))]
    return [spelling for key in keys if key for spelling in dict.fromkeys((key, unquote(key)))]


def mask_url(url: str) -> str:
    """Return a URL, which may be malformed, with `MASK` in place of each key."""
    scheme, login, rest = _split_url(url)
    rest = _QUERY_PAIR.sub(lambda pair: f"{pair[1]}{pair[2]}={MASK}" if _is_query_key(pair) else pair[0], rest)
    return f"{scheme}{MASK}@{rest}" if login else scheme + rest


def _strip_url(url: str) -> str:
    scheme, _, rest = _split_url(url)
    stripped = _QUERY_PAIR.sub(lambda pair: "" if _is_query_key(pair) else pair[0], rest)
    has_lost_first_pair = "?" in rest and "?" not in stripped
    return scheme + (stripped.replace("&", "?", 1) if has_lost_first_pair else stripped)


def _split_url(url: str) -> tuple[str, str, str]:
    """Return a URL's scheme with its slashes, its login, and the rest. The first two may be empty."""
    rest = _SCHEME.sub("", url, count=1)
    without_login, login = split_login(f"http://{rest}")
    return url[: len(url) - len(rest)], login, without_login.removeprefix("http://")


def _holds_key(name: str, value: str) -> bool:
    if _names_key(name):
        return bool(value)
    is_url = name.lower() in ADDRESS_PARAMETERS or value.lstrip().lower().startswith(("http://", "https://"))
    return is_url and bool(list_url_keys(value))


def _names_key(name: str) -> bool:
    return _KEY_NAME.search(_fold(name)) is not None


def _is_query_key(pair: re.Match[str]) -> bool:
    name = unquote(pair[2])
    return _names_key(name) or _fold(name) in _QUERY_KEY_NAMES


def _fold(name: str) -> str:
    return _SEPARATORS.sub("", name.lower())


def _locate(params: Mapping[str, str]) -> tuple[str, ...]:
    """Return what decides where a function's calls go."""
    parameters = Parameters(remove_keys(params))
    return parameters.text("provider").lower(), *map(parameters.text, ADDRESS_PARAMETERS)
