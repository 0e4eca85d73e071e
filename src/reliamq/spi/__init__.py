"""The service provider interface (SPI): the contracts between reliamq and its broker backends.

Read the modules in this order: `messages`, `outcomes`, `contracts`, `stores`, `durability`, `capabilities`, `errors`,
`hooks`. The optional capabilities are in `status`, `pending`, `checkpoints`, `limits`, `identity`, `groups`,
`metadata`, `partitions`, `paging` and `foreign`. Shared building blocks for backends are in `reliamq.parts`. This
package imports only pluggy and the standard library.
"""

from reliamq.spi.capabilities import Capabilities as Capabilities
from reliamq.spi.checkpoints import Checkpoints as Checkpoints, KeepsCheckpoints as KeepsCheckpoints
from reliamq.spi.contracts import (
    Backend as Backend,
    DeadLetterRecord as DeadLetterRecord,
    DeadLetters as DeadLetters,
    Publisher as Publisher,
    Storage as Storage,
    Subscription as Subscription,
)
from reliamq.spi.durability import (
    Durability as Durability,
    Finding as Finding,
    GroupSpec as GroupSpec,
    Severity as Severity,
    TopicSpec as TopicSpec,
)
from reliamq.spi.errors import (
    BrokenPlugin as BrokenPlugin,
    BrokerUnavailable as BrokerUnavailable,
    ConfigurationError as ConfigurationError,
    DeliveryError as DeliveryError,
    DuplicateHandler as DuplicateHandler,
    DurabilityError as DurabilityError,
    HandlerSignatureError as HandlerSignatureError,
    InvalidMessage as InvalidMessage,
    LeaseLost as LeaseLost,
    MissingExtra as MissingExtra,
    NotPermitted as NotPermitted,
    NotSupported as NotSupported,
    OutboxError as OutboxError,
    PublishError as PublishError,
    Rejected as Rejected,
    ReliamqError as ReliamqError,
    StorageFull as StorageFull,
    StoreUnavailable as StoreUnavailable,
    TooLarge as TooLarge,
    TransactionRequired as TransactionRequired,
    Unconfirmed as Unconfirmed,
    Undecodable as Undecodable,
    UnknownScheme as UnknownScheme,
    Unroutable as Unroutable,
    publish_error as publish_error,
)
from reliamq.spi.foreign import (
    NO_FOREIGN as NO_FOREIGN,
    Foreign as Foreign,
    JoinsForeign as JoinsForeign,
    redirected as redirected,
    return_topic as return_topic,
)
from reliamq.spi.groups import DeletesGroups as DeletesGroups, GroupListing as GroupListing, ListsGroups as ListsGroups
from reliamq.spi.hooks import (
    ENTRY_POINT_GROUP as ENTRY_POINT_GROUP,
    WORKER_NUMBER as WORKER_NUMBER,
    BackendHooks as BackendHooks,
    hookimpl as hookimpl,
    hookspec as hookspec,
)
from reliamq.spi.identity import KnowsIdentity as KnowsIdentity
from reliamq.spi.limits import KnowsLimits as KnowsLimits
from reliamq.spi.messages import (
    Delivery as Delivery,
    Message as Message,
    cloudevent_attributes as cloudevent_attributes,
    message_from_attributes as message_from_attributes,
    rfc3339 as rfc3339,
)
from reliamq.spi.metadata import KeepsMetadata as KeepsMetadata, Metadata as Metadata, MetadataEntry as MetadataEntry
from reliamq.spi.outcomes import (
    NOBODY_RECEIVES as NOBODY_RECEIVES,
    Ack as Ack,
    Confirmation as Confirmation,
    InDoubt as InDoubt,
    Outcome as Outcome,
    Rejection as Rejection,
    RejectionReason as RejectionReason,
    Release as Release,
    Retry as Retry,
    Settlement as Settlement,
)
from reliamq.spi.paging import PagedDeadLetters as PagedDeadLetters
from reliamq.spi.partitions import AddsPartitions as AddsPartitions
from reliamq.spi.pending import (
    ListsPending as ListsPending,
    PendingListing as PendingListing,
    ScansPending as ScansPending,
)
from reliamq.spi.status import (
    GroupStatus as GroupStatus,
    MemberStatus as MemberStatus,
    StatusReader as StatusReader,
    TellsJoined as TellsJoined,
    TellsStatus as TellsStatus,
)
from reliamq.spi.stores import (
    CLAIM_BYTES as CLAIM_BYTES,
    DistributedLock as DistributedLock,
    EffectBusy as EffectBusy,
    EffectGuard as EffectGuard,
    FencingToken as FencingToken,
    IdempotencyStore as IdempotencyStore,
    KeptTopic as KeptTopic,
    KeptWindow as KeptWindow,
    LeaseGrant as LeaseGrant,
    Leases as Leases,
    LeaseState as LeaseState,
    OutboxClaims as OutboxClaims,
    OutboxRow as OutboxRow,
    OutboxStatus as OutboxStatus,
    OutboxStore as OutboxStore,
    ParkedRow as ParkedRow,
    ProcessedId as ProcessedId,
)

# These names were released here. They are imported last, because their modules need the contracts.
from reliamq.parts.watermark import Watermark as Watermark  # isort: skip
from reliamq.parts.window import Entry as Entry, Room as Room, Window as Window  # isort: skip
