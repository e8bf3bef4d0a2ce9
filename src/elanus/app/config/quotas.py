"""The settings of rate limits and disk quotas."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from elanus.app.config.sections import Section
from elanus.model.schema_limits import DEFAULT_LIMITS, HIGHEST_LIMITS, SchemaLimits
from elanus.quotas.counts import CountLimits
from elanus.quotas.rates import Quota, QuotaLimits, parse_rates

type Rate = str
_DEFAULT_COUNTS: Final = CountLimits()


class QuotaSettings(Section, frozen=True, kw_only=True):
    """Rate limits and quotas.

    A plain number such as `100` applies to the whole cluster; `cluster=100 database=50 collection=10 partition=5` also
    limits each database, collection and partition separately. Empty: no limit. All processes of a cluster must be
    started with the same values; the proxies share the limits.
    """

    insert_mb_s: Annotated[Rate, Meta(description="MB (2^20 bytes) of rows inserted per second.")] = ""
    upsert_mb_s: Annotated[Rate, Meta(description="MB of rows upserted per second.")] = ""
    delete_mb_s: Annotated[Rate, Meta(description="MB of delete requests per second.")] = ""
    import_mb_s: Annotated[Rate, Meta(description="MB of files imported per second.")] = ""
    search_vectors_s: Annotated[Rate, Meta(description="Query vectors searched per second.")] = ""
    query_calls_s: Annotated[Rate, Meta(description="Query calls served per second.")] = ""
    flush_calls_s: Annotated[
        Rate,
        Meta(
            description="Flushes per second; Milvus's default is `collection=0.1`. There is no partition-level limit."
        ),
    ] = ""
    compaction_calls_s: Annotated[
        Rate,
        Meta(
            description="Manual compactions per second. This and the following limits apply to the cluster and to each "
            "database."
        ),
    ] = ""
    index_calls_s: Annotated[Rate, Meta(description="Index create, alter and drop calls per second.")] = ""
    collection_calls_s: Annotated[
        Rate, Meta(description="Collection and alias create, alter, drop, load and release calls per second.")
    ] = ""
    partition_calls_s: Annotated[
        Rate, Meta(description="Partition create, drop, load and release calls per second.")
    ] = ""
    database_calls_s: Annotated[
        Rate, Meta(description="Database create, alter and drop calls per second; cluster level only.")
    ] = ""
    disk_mb: Annotated[
        Rate,
        Meta(
            description="Disk quota in MB of rows, excluding indexes, above which inserts and upserts are rejected. "
            "Its levels correspond to Milvus's diskQuota, diskQuotaPerDB, diskQuotaPerCollection and "
            "diskQuotaPerPartition."
        ),
    ] = ""
    memory_share_slow: Annotated[
        float,
        Meta(
            gt=0.0,
            le=1.0,
            description="A server or streaming node throttles writes while it uses more than this share of its memory "
            "limit. 1 disables throttling.",
        ),
    ] = 0.85
    memory_share_max: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="Writes are rejected above this share of the memory limit. 1 disables this."),
    ] = 0.95
    user_count_max: Annotated[int, Meta(ge=1, description="Maximum number of users, including root.")] = (
        _DEFAULT_COUNTS.user_count_max
    )
    role_count_max: Annotated[int, Meta(ge=2, description="Maximum number of roles, including admin and public.")] = (
        _DEFAULT_COUNTS.role_count_max
    )
    database_count_max: Annotated[
        int, Meta(ge=1, description="Maximum number of databases, including the default one.")
    ] = _DEFAULT_COUNTS.database_count_max
    collection_count_max: Annotated[int, Meta(ge=1, description="Maximum number of collections in one database.")] = (
        _DEFAULT_COUNTS.collection_count_max
    )
    partition_count_max: Annotated[int, Meta(ge=1, description="Maximum number of partitions in one collection.")] = (
        _DEFAULT_COUNTS.partition_count_max
    )
    field_count_max: Annotated[
        int,
        Meta(
            ge=DEFAULT_LIMITS.field_count_max,
            le=HIGHEST_LIMITS.field_count_max,
            description="Maximum number of fields in one collection.",
        ),
    ] = DEFAULT_LIMITS.field_count_max
    varchar_bytes_max: Annotated[
        int,
        Meta(
            ge=DEFAULT_LIMITS.varchar_bytes_max,
            le=HIGHEST_LIMITS.varchar_bytes_max,
            description="The largest `max_length` of a VARCHAR field or array element.",
        ),
    ] = DEFAULT_LIMITS.varchar_bytes_max
    json_bytes_max: Annotated[
        int,
        Meta(
            ge=DEFAULT_LIMITS.json_bytes_max,
            le=HIGHEST_LIMITS.json_bytes_max,
            description="Maximum size of a JSON value, and of all dynamic keys of a row.",
        ),
    ] = DEFAULT_LIMITS.json_bytes_max
    deny_writing: Annotated[bool, Meta(description="Reject every insert, upsert, delete and import.")] = False
    deny_reading: Annotated[bool, Meta(description="Reject every search and query.")] = False

    deny_definitions: Annotated[
        bool, Meta(description="Reject every flush, compaction and DDL call, except DDL on databases.")
    ] = False

    def counts(self) -> CountLimits:
        """Return the limits on the number of users, roles, databases, collections and partitions."""
        return CountLimits(**{name: getattr(self, name) for name in CountLimits.__struct_fields__})

    def schema_limits(self) -> SchemaLimits:
        """Return the limits on fields and their values."""
        return SchemaLimits(**{name: getattr(self, name) for name in SchemaLimits.__struct_fields__})

    def limits(self) -> QuotaLimits:
        """Parse the settings into limits. Raises ValueError for an invalid rate."""
        configured = {
            Quota.INSERT: self.insert_mb_s,
            Quota.UPSERT: self.upsert_mb_s,
            Quota.DELETE: self.delete_mb_s,
            Quota.IMPORT: self.import_mb_s,
            Quota.SEARCH: self.search_vectors_s,
            Quota.QUERY: self.query_calls_s,
            Quota.FLUSH: self.flush_calls_s,
            Quota.COMPACTION: self.compaction_calls_s,
            Quota.INDEX: self.index_calls_s,
            Quota.COLLECTION: self.collection_calls_s,
            Quota.PARTITION: self.partition_calls_s,
            Quota.DATABASE: self.database_calls_s,
        }
        rates = {quota: parse_rates(quota, text) for quota, text in configured.items() if text.strip()}
        denials = {"writing": self.deny_writing, "reading": self.deny_reading, "ddl": self.deny_definitions}
        denied = tuple(what for what, is_denied in denials.items() if is_denied)
        return QuotaLimits(rates, denied, parse_rates("disk", self.disk_mb))
