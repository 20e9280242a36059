/* Stops NCCL's operations while no thread of Python can run; `elaswave/communicator/backstop.py` explains it. */

#include <poll.h>
#include <stdatomic.h>
#include <stdint.h>

enum { ARMED, DISARMED, REVOKING, REVOKED };

typedef struct {
    _Atomic int32_t state;
    _Atomic int32_t polls_without_python; /* Python resets it */
    _Atomic int32_t has_group_ended;
} Shared;

/* Raise this whenever a function's arguments or results change. */
int32_t elaswave_backstop_version(void) { return 1; }

static int leave_armed(Shared *shared, int32_t state) {
    return atomic_compare_exchange_strong(&shared->state, &(int32_t){ARMED}, state);
}

/* Returns when it is disarmed, or has revoked the communicator. */
void elaswave_backstop_watch(Shared *shared, struct pollfd *signs, int32_t count, int32_t poll_ms, int32_t polls_max,
                             int (*revoke)(void *, int), void *communicator) {
    while (shared->state == ARMED) {
        poll(0, 0, poll_ms);
        if (++shared->polls_without_python < polls_max) continue;
        if ((shared->has_group_ended || poll(signs, count, 0) > 0) && leave_armed(shared, REVOKING)) {
            revoke(communicator, 0);
            shared->state = REVOKED;
        }
    }
}

/* Whether the communicator may be freed now; false while it is being revoked. */
int32_t elaswave_backstop_disarm(Shared *shared) { return leave_armed(shared, DISARMED) || shared->state != REVOKING; }
