"""The contract suite, which checks an integration with real processes. It needs the extra `testing`.

`witness` is the recipe that a program's test script trains. `lab` starts that script, and `contract` has the tests.
"""

import sys

if "pytest" in sys.modules:  # Training scripts import `witness` without it.
    sys.modules["pytest"].register_assert_rewrite("atoll.testing.contract", "atoll.testing.waiting")
