/* The SIGTERM handler of a DataLoader's worker. Compiled when the package is built, and loaded by workers.py.

   A handler in Python needs the GIL, and does not receive the sender's PID. A blocked or ignored signal would be
   inherited by every program that the dataset starts. */
#include <signal.h>
#include <sys/prctl.h>
#include <unistd.h>

static pid_t script_pid;
static pid_t parent_pid; /* The script, or its fork server, which has this handler too. */

static void on_sigterm(int number, siginfo_t *info, void *context) {
    int is_protected = getppid() == parent_pid;
    if (info->si_pid == getppid() || (is_protected && info->si_pid == script_pid)) {
        _exit(0); /* The loader ends its worker, and would report any other status as an error. */
    }
    /* Keep working, but only as long as the thread that has forked this process. */
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    /* That call has no effect if the parent is already dead. Processes that the worker has forked end here too. */
    if (getppid() != parent_pid) {
        signal(number, SIG_DFL);
        raise(number);
    }
}

void atoll_protect_worker(pid_t script) {
    script_pid = script;
    parent_pid = getppid();
    struct sigaction action = {.sa_sigaction = on_sigterm, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigaction(SIGTERM, &action, NULL);
}
