/* The SIGTERM handler of a DataLoader's worker. Compiled when the package is built, and loaded by workers.py.

   Python cannot do this. Its handlers need the GIL and do not learn the sender, and a signal that is blocked or ignored
   stays so in every program that the dataset starts. */
#include <signal.h>
#include <sys/prctl.h>
#include <unistd.h>

static pid_t script_pid;

static void on_sigterm(int number, siginfo_t *info, void *context) {
    if (info->si_pid == getppid()) {
        _exit(0); /* The loader ends its worker, and would report any other status as an error. */
    }
    /* Keep working, but only while the script lives. The check comes second, because the script may die in between. */
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != script_pid) {
        signal(number, SIG_DFL);
        raise(number);
    }
}

void atoll_protect_worker(void) {
    script_pid = getppid();
    struct sigaction action = {.sa_sigaction = on_sigterm, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigaction(SIGTERM, &action, NULL);
}
