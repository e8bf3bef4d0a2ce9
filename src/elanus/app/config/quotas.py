"""The settings of quotas, and what they come to."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from elanus.app.config.sections import Section
from elanus.quotas.rates import Quota, QuotaLimits, rates_of_text

Rate: TypeAlias = str


class QuotaSettings(Section, frozen=True, kw_only=True):
    """How much clients may ask for. A number such as `100` is that of the whole cluster; `cluster=100 database=50
    collection=10 partition=5` also limits each database, collection and partition by itself. Empty: no limit. All
    processes of a cluster have to be started with the same ones; the proxies share them."""

    insert_mb_s: Annotated[Rate, Meta(description="MB (2^20 bytes) of rows inserted a second.")] = ""
    upsert_mb_s: Annotated[Rate, Meta(description="MB of rows upserted a second.")] = ""
    delete_mb_s: Annotated[Rate, Meta(description="MB of requests to delete a second.")] = ""
    import_mb_s: Annotated[Rate, Meta(description="MB of files imported a second.")] = ""
    search_vectors_s: Annotated[Rate, Meta(description="Vectors searched for a second.")] = ""
    query_calls_s: Annotated[Rate, Meta(description="Queries answered a second.")] = ""
    flush_calls_s: Annotated[
        Rate,
        Meta(description="Flushes a second; Milvus's own default is `collection=0.1`. No limit for a partition."),
    ] = ""
    compaction_calls_s: Annotated[
        Rate, Meta(description="Compactions asked for a second; for the cluster and each database, as those below.")
    ] = ""
    index_calls_s: Annotated[Rate, Meta(description="Indexes made, changed and dropped a second.")] = ""
    collection_calls_s: Annotated[
        Rate, Meta(description="Collections and aliases made, changed, dropped, loaded and released a second.")
    ] = ""
    partition_calls_s: Annotated[Rate, Meta(description="Partitions made, dropped, loaded and released a second.")] = ""
    database_calls_s: Annotated[
        Rate, Meta(description="Databases made, changed and dropped a second; for the cluster only.")
    ] = ""
    disk_mb: Annotated[
        Rate,
        Meta(
            description="MB of rows on disk, without indexes, above which inserts and upserts are refused. Milvus's "
            "diskQuota, diskQuotaPerDB, diskQuotaPerCollection and diskQuotaPerPartition are its levels."
        ),
    ] = ""
    memory_share_slow: Annotated[
        float,
        Meta(
            gt=0.0,
            le=1.0,
            description="A server or streaming node slows writes down while it holds more than this share of the "
            "memory that the machine or the control group has. 1: never.",
        ),
    ] = 0.85
    memory_share_max: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="Above this share of the memory it refuses writes. 1: never."),
    ] = 0.95
    deny_writing: Annotated[bool, Meta(description="Refuse every insert, upsert, delete and import.")] = False
    deny_reading: Annotated[bool, Meta(description="Refuse every search and query.")] = False

    deny_definitions: Annotated[
        bool, Meta(description="Refuse every definition but those of databases, every flush and every compaction.")
    ] = False

    def limits(self) -> QuotaLimits:
        """What they come to. ValueError names a rate that is none."""
        said = {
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
        rates = {quota: rates_of_text(quota, text) for quota, text in said.items() if text.strip()}
        denials = {"writing": self.deny_writing, "reading": self.deny_reading, "ddl": self.deny_definitions}
        denied = tuple(what for what, is_denied in denials.items() if is_denied)
        return QuotaLimits(rates, denied, rates_of_text("disk", self.disk_mb))
