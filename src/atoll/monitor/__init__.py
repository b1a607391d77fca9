"""Status, warnings, summary and dashboard of a run. Each subfolder imports only those before it.

view/ folds the tape into a read model, analysis/ computes from that, display/ renders, and remote/ asks a syncer.
"""
