"""A child of the agent that does its transfers with some shards, so that no single event loop limits a large model.

It works on the same shared memory, and decides nothing. It exits with the agent. If it dies, the agent exits; if it
hangs, the agent stops its heartbeat. The learner then replaces them all like any agent, and no work is lost (R28).
"""
