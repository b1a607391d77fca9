"""A syncer's worker that kills itself at the first fail point in the file FAIL_POINTS, and removes that point."""

import json
import os
import sys
from pathlib import Path

from atoll.syncer.workers.main import main
from tests.support.processes.main import die_at

if __name__ == "__main__":
    file = Path(os.environ["FAIL_POINTS"])
    points = json.loads(file.read_text())
    if points:
        file.write_text(json.dumps(points[1:]))
        die_at(*points[0])
    main(int(sys.argv[2]))
