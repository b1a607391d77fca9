"""The link between two processes of one site: its frames, its handshake and its addresses."""
