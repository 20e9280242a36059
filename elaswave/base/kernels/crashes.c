/* Prints the native stack of a fatal signal, and leaves a file if it passes through a library; see `base/stacks.py`. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <execinfo.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define FRAMES_MAX 64

static const int FATAL_SIGNALS[] = {SIGSEGV, SIGBUS, SIGILL, SIGFPE, SIGABRT};
static const char HEADING[] = "Native stack of a fatal signal (most recent call first):\n";
static struct sigaction earlier_actions[NSIG];
static char library_word[NAME_MAX], mark_folder[PATH_MAX], mark_path[PATH_MAX];
static pid_t watched_pid;

/* Raise this whenever a function's arguments or results change. */
int32_t elaswave_crashes_version(void) { return 1; }

static bool is_in_library(void *address) {
    Dl_info place;
    if (!dladdr(address, &place)) return false;
    return (place.dli_fname && strcasestr(basename(place.dli_fname), library_word)) ||
           (place.dli_sname && strcasestr(place.dli_sname, library_word));
}

static void on_signal(int number, siginfo_t *info, void *context) {
    const struct sigaction *earlier = &earlier_actions[number];
    bool may_recover = earlier->sa_flags & SA_SIGINFO; /* Java's handler does so all the time */
    void *frames[FRAMES_MAX];
    int count = backtrace(frames, FRAMES_MAX);
    bool is_own = getpid() == watched_pid && (info->si_code > 0 || info->si_pid == watched_pid);
    bool is_inside = false;
    for (int i = 0; is_own && i < count; i++) is_inside |= is_in_library(frames[i]);
    if ((is_inside || !may_recover) && write(STDERR_FILENO, HEADING, sizeof HEADING - 1) > 0)
        backtrace_symbols_fd(frames, count, STDERR_FILENO);
    if (is_inside) { /* by system calls, as the write sandbox's wrappers aren't safe in a handler */
        syscall(SYS_mkdirat, AT_FDCWD, mark_folder, 0777);
        syscall(SYS_close, syscall(SYS_openat, AT_FDCWD, mark_path, O_WRONLY | O_CREAT, 0666));
    }
    if (may_recover) {
        earlier->sa_sigaction(number, info, context);
    } else {
        sigaction(number, earlier, NULL);
        raise(number);
    }
}

/* A further call only changes the word and the file. */
void elaswave_crashes_watch(const char *word, const char *folder, const char *path) {
    snprintf(library_word, sizeof library_word, "%s", word);
    snprintf(mark_folder, sizeof mark_folder, "%s", folder);
    snprintf(mark_path, sizeof mark_path, "%s", path);
    bool is_installed = watched_pid;
    watched_pid = getpid();
    if (is_installed) return;
    backtrace(&(void *){NULL}, 1); /* its first call loads a library, which a handler must not */
    struct sigaction action = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_ONSTACK};
    for (size_t i = 0; i < sizeof FATAL_SIGNALS / sizeof *FATAL_SIGNALS; i++)
        sigaction(FATAL_SIGNALS[i], &action, &earlier_actions[FATAL_SIGNALS[i]]);
}
