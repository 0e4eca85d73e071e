"""Multi-tenancy: each tenant has its tables in its own schema or database.

The list of tenants may change while the relay and the worker run. An operation that fails for one tenant is logged and
retried, and does not affect the other tenants.

Importing this package does not load SQLAlchemy.
"""

from reliamq.tenancy.listing import Tenants as Tenants, check_tenants as check_tenants
