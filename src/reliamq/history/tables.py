"""The tables of message history. They are defined in a lower layer, because `reliamq.deployment` uses them too."""

from reliamq.stores.history_tables import (
    FEATURE as FEATURE,
    FORMER_WINDOW as FORMER_WINDOW,
    REFRESH_SECONDS as REFRESH_SECONDS,
    RETIREMENT as RETIREMENT,
    SIGHTING_SECONDS as SIGHTING_SECONDS,
    WHOLE_GROUP as WHOLE_GROUP,
    Event as Event,
    Evidence as Evidence,
    HistoryTables as HistoryTables,
    history_tables as history_tables,
    is_unusable as is_unusable,
    stored_key as stored_key,
)
