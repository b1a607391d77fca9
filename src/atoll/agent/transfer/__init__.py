"""A child of the agent that does its transfers with some shards, so that no single event loop limits a large model.

It works on the same shared memory, and decides nothing. It dies with the agent, and the agent ends if it dies or hangs.
So the learner replaces them all as it replaces any agent, and no work is lost (R28).
"""
