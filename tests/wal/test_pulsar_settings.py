"""Pulsar client configuration, and validation of topic policies."""

from __future__ import annotations

from urllib.parse import urlsplit

import pytest

from elanus.wal.mq.pulsar_settings import (
    PulsarLocation,
    client_properties,
    find_stalling_quota,
    pulsar_location,
    unsafe_retention,
)

URL = "pulsar+ssl://one:6651,two:6651/acme/search/prod"
FILE = """
# as Pulsar's own tools have it
webServiceUrl=https://one:8443/
authPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken
authParams=token:a=b
tlsEnableHostnameVerification = false
useKeyStoreTls=false
"""


def test_url_is_parsed_into_topics() -> None:
    location = pulsar_location(urlsplit(URL), {})
    assert location == PulsarLocation(
        service_url="pulsar+ssl://one:6651,two:6651",
        admin_url="https://one:8443",
        namespace="acme/search",
        prefix="prod",
    )
    assert location.topic("elanus-dml_0") == "acme/search/prod-elanus-dml_0"
    assert pulsar_location(urlsplit("pulsar://one/a/b/c"), {}).admin_url == "http://one:8080"


def test_environment_takes_precedence_over_file() -> None:
    properties = client_properties({"PULSAR_AUTH_PARAMS": "token:new", "PULSAR_TLS_KEY_FILE_PATH": ""}, FILE)
    location = pulsar_location(urlsplit(URL), properties)
    assert (location.token, location.check_host, location.admin_url) == ("new", False, "https://one:8443")
    assert pulsar_location(urlsplit(URL), client_properties({}, FILE)).token == "a=b"


@pytest.mark.parametrize(
    ("plugin", "parameters", "fields"),
    [
        ("", "eyJ.x.y", {"token": "eyJ.x.y"}),
        ("token", "file:///run/secrets/token", {"token_file": "/run/secrets/token"}),
        ("org.apache.pulsar.client.impl.auth.AuthenticationBasic", '{"userId":"u","password":"p"}', {"user": "u"}),
        ("AuthenticationTls", "tlsCertFile:/c.pem,tlsKeyFile:/k.pem", {"certificate": "/c.pem"}),
    ],
)
def test_authentication_settings(plugin: str, parameters: str, fields: dict[str, str]) -> None:
    location = pulsar_location(
        urlsplit(URL), client_properties({"PULSAR_AUTH_PLUGIN": plugin, "PULSAR_AUTH_PARAMS": parameters}, "")
    )
    assert {name: getattr(location, name) for name in fields} == fields


@pytest.mark.parametrize(
    "url",
    ["pulsar://one:6650", "pulsar:///a/b/c", "pulsar://one/a/b", "pulsar://one/a/b/ä", "pulsar://u:secret@one/a/b/c"],
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="TENANT/NAMESPACE/PREFIX") as refusal:
        pulsar_location(urlsplit(url), {})
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("parameters", ["{}", "u:p", '{"userId": 1}'])
def test_invalid_credentials_are_not_echoed(parameters: str) -> None:
    with pytest.raises(ValueError, match="userId") as refusal:
        pulsar_location(urlsplit(URL), {"authPlugin": "basic", "authParams": parameters})
    assert parameters not in str(refusal.value)


def quota(policy: str, limit: int) -> dict[str, object]:
    """Return a namespace's backlog quota in the admin API's format."""
    return {"message_age": {"limit": -1, "limitSize": -1, "limitTime": limit, "policy": policy}}


KEEPS = {
    "messageTTL": 0,
    "subscriptionExpirationTime": 0,
    "backlogQuotaMap": quota("producer_request_hold", 60),
    "inactiveTopicPolicies": {"inactiveTopicDeleteMode": "delete_when_no_subscriptions", "deleteWhileInactive": True},
}


def test_policies_that_retain_messages_are_accepted() -> None:
    assert unsafe_retention(KEEPS) == ""
    assert unsafe_retention(dict.fromkeys(KEEPS)) == ""
    assert unsafe_retention({**KEEPS, "backlogQuotaMap": quota("consumer_backlog_eviction", -1)}) == ""


@pytest.mark.parametrize(
    ("policy", "value", "advice"),
    [
        ("messageTTL", 60, "set messageTTL to 0"),
        ("subscriptionExpirationTime", 5, "set subscriptionExpirationTime to 0"),
        ("backlogQuotaMap", quota("consumer_backlog_eviction", 60), "remove the backlog quota message_age"),
        (
            "inactiveTopicPolicies",
            {"inactiveTopicDeleteMode": "delete_when_subscriptions_caught_up", "deleteWhileInactive": True},
            "delete_when_no_subscriptions",
        ),
    ],
)
def test_lossy_policy_error_names_the_setting(policy: str, value: object, advice: str) -> None:
    assert advice in unsafe_retention({**KEEPS, policy: value})


@pytest.mark.parametrize("policy", ["producer_request_hold", "producer_exception"])
@pytest.mark.parametrize(
    ("limits", "can_stall"),
    [
        ({"limitTime": 86_400, "limitSize": -1}, True),
        ({"limitTime": -1, "limitSize": 999}, True),
        ({"limit": 999}, True),
        ({"limitTime": -1, "limitSize": 1000}, False),
        ({"limitTime": 0, "limitSize": 0, "limit": 0}, False),
        ({"limitTime": -1, "limitSize": -(1 << 30)}, False),
    ],
)
def test_a_quota_that_can_stop_a_channel_is_named_but_not_refused(
    policy: str, limits: dict[str, int], can_stall: bool
) -> None:
    policies = {**KEEPS, "backlogQuotaMap": {"some": {**limits, "policy": policy}}}
    assert ("remove the backlog quota some" in find_stalling_quota(policies, 1000)) == can_stall
    assert not unsafe_retention(policies)
