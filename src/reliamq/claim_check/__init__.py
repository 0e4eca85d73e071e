"""The claim check pattern: a large body goes to an object store, and the broker carries a reference to it.

    invoices = app.topic("invoices", Invoice, claim_check=ClaimCheck())

The setting `object_store.url` names the store. This package needs the extra `claim-check`.
"""

from reliamq.claim_check.option import ClaimCheck

__all__ = ["ClaimCheck"]
