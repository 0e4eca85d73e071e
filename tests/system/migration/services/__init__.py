"""Two services with their own databases. All their settings come from the environment.

    shop ──orders──► billing ──payments──► the shop's saga ──outcomes──► billing
    shop ──────────► activity ◄────────── billing          both services also consume it

Each service records what it sends and what it applies in the transaction that does so.
"""
