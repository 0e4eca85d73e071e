"""Keeps what the user's code leaves on a pooled connection from reaching the connection's next user.

Changes are detected on the client, without a round trip, and a changed connection is replaced. A reset could neither
undo the changes to the driver nor keep what the `on_connect` hooks have set up.
"""

from reliamq.database.session_state.tracking import SessionState as SessionState
