"""Who may connect, and the services of the syncer's port."""
