"""Serves the tenants of an application, each of which has its tables in a schema or a database of its own.

The list of tenants may change while relay and worker run.  What fails for one tenant is logged and tried again, and the
other tenants go on.
"""
