/* Simulates the members of a pipeline, event by event; `tests/support/pipeline_simulation.py` does the same, and
explains it. */

#include <stdint.h>
#include <stdlib.h>

enum { FORWARD, INPUTS, WEIGHTS, KINDS };
#define IDLE -1

/* Raise this whenever a function's arguments or results change. */
int32_t elaswave_scheduling_version(void) { return 2; }

typedef struct {
    int64_t urgency, number;
} Item;

/* A priority queue: the item with the smallest urgency comes first, then the one with the smallest number. */
typedef struct {
    Item *items;
    int64_t size;
} Heap;

static int before(Item one, Item other) {
    return one.urgency < other.urgency || (one.urgency == other.urgency && one.number < other.number);
}

static void push(Heap *heap, int64_t urgency, int64_t number) {
    Item item = {urgency, number};
    int64_t at = heap->size++;
    for (; at && before(item, heap->items[(at - 1) / 2]); at = (at - 1) / 2) heap->items[at] = heap->items[(at - 1) / 2];
    heap->items[at] = item;
}

static int64_t pop(Heap *heap) {
    int64_t first = heap->items[0].number, at = 0;
    Item last = heap->items[--heap->size];
    for (int64_t child; (child = 2 * at + 1) < heap->size; at = child) {
        child += child + 1 < heap->size && before(heap->items[child + 1], heap->items[child]);
        if (!before(heap->items[child], last)) break;
        heap->items[at] = heap->items[child];
    }
    heap->items[at] = last;
    return first;
}

typedef struct {
    Heap ready[KINDS];
    const int64_t *next_forward; /* legs in the order of their forwards, from the first that has not begun */
    int64_t open_forwards, waiting, held, running;
} Member;

typedef struct {
    const int64_t *member, *times, *forward, *backward, *may_wait, *may_hold;
    const uint8_t *is_first;
    int64_t num_legs;
    int32_t split, in_order;
    Member *members;
    Heap ends;
    int64_t *woken, num_woken, *began, num_began;
} Run;

static int64_t time_of(const Run *run, int64_t leg, int kind) { return run->times[KINDS * leg + kind]; }

/* Chooses an idle member's next operation; IDLE: none is ready. */
static int64_t choose(Run *run, int64_t number) {
    Member *mine = &run->members[number];
    Heap *forwards = &mine->ready[FORWARD];
    int capped = run->may_wait != NULL;
    int begins = forwards->size && !(run->in_order && forwards->items[0].number != *mine->next_forward);
    if (capped) begins = begins && mine->waiting < run->may_wait[number] && mine->held < run->may_hold[number];
    if (begins) {
        int64_t leg = pop(forwards);
        mine->open_forwards--;
        mine->next_forward++;
        if (time_of(run, leg, INPUTS)) mine->waiting++, mine->held++;
        return KINDS * leg + FORWARD;
    }
    if (mine->ready[INPUTS].size && (capped || !mine->open_forwards)) return KINDS * pop(&mine->ready[INPUTS]) + INPUTS;
    if (mine->ready[WEIGHTS].size) return KINDS * pop(&mine->ready[WEIGHTS]) + WEIGHTS;
    return IDLE;
}

static void begin(Run *run, int64_t number, int64_t operation, int64_t now) {
    int64_t took = run->times[operation];
    run->members[number].running = operation;
    run->began[run->num_began++] = operation;
    push(&run->ends, now + took, number);
}

/* Makes a leg's next operation ready on its member. */
static void hand_over(Run *run, int64_t leg, int kind) {
    int64_t other = run->member[leg];
    push(&run->members[other].ready[kind], kind == FORWARD ? run->forward[leg] : run->backward[leg], leg);
    run->woken[run->num_woken++] = other;
}

static void end(Run *run, int64_t number, int64_t now) {
    Member *mine = &run->members[number];
    int64_t leg = mine->running / KINDS, kind = mine->running % KINDS;
    mine->running = IDLE;
    run->woken[run->num_woken++] = number;
    if (kind == FORWARD) {
        if (leg + 1 < run->num_legs && !run->is_first[leg + 1]) hand_over(run, leg + 1, FORWARD);
        else if (time_of(run, leg, INPUTS)) push(&mine->ready[INPUTS], run->backward[leg], leg);
    } else if (kind == WEIGHTS) {
        mine->held--;
        if (!run->split) mine->waiting--;
    } else {
        if (!run->is_first[leg] && time_of(run, leg - 1, INPUTS)) hand_over(run, leg - 1, INPUTS);
        if (!time_of(run, leg, WEIGHTS)) mine->waiting--, mine->held--;
        else if (run->split) mine->waiting--, push(&mine->ready[WEIGHTS], run->backward[leg], leg);
        else begin(run, number, KINDS * leg + WEIGHTS, now);
    }
}

/* Returns the time at the end. */
static int64_t work(Run *run, int64_t num_members) {
    int64_t now = 0;
    for (int64_t number = 0; number < num_members; number++) run->woken[run->num_woken++] = number;
    while (1) {
        for (int64_t i = 0; i < run->num_woken; i++) {
            int64_t number = run->woken[i], operation;
            if (run->members[number].running != IDLE || (operation = choose(run, number)) == IDLE) continue;
            begin(run, number, operation, now);
        }
        if (!run->ends.size) return now;
        now = run->ends.items[0].urgency;
        run->num_woken = 0;
        while (run->ends.size && run->ends.items[0].urgency == now) end(run, pop(&run->ends), now);
    }
}

/* Fills `members`; their queues share `items`, and their lists of forwards share `order`. */
static void prepare(Run *run, int64_t num_members, Item *items, int64_t *order, int64_t *at_place) {
    for (int64_t leg = 0; leg < run->num_legs; leg++) {
        run->members[run->member[leg]].open_forwards++;
        at_place[run->forward[leg]] = leg;
    }
    int64_t **ends = (int64_t **)run->woken; /* not in use yet */
    for (int64_t number = 0; number < num_members; number++) {
        Member *mine = &run->members[number];
        mine->running = IDLE;
        for (int kind = 0; kind < KINDS; kind++, items += mine->open_forwards) mine->ready[kind].items = items;
        mine->next_forward = ends[number] = order;
        order += mine->open_forwards;
    }
    for (int64_t place = 0; place < run->num_legs; place++) *ends[run->member[at_place[place]]]++ = at_place[place];
    for (int64_t leg = 0; leg < run->num_legs; leg++)
        if (run->is_first[leg]) push(&run->members[run->member[leg]].ready[FORWARD], run->forward[leg], leg);
}

/* Runs the simulation. Arrays have one entry per leg, `times` three; `may_wait` and `may_hold` have one per member, or
are NULL.

Writes the operations to `began`, in the order in which they begin (room for three per leg), and their number to
`num_began`. Returns the time at the end in ticks, or -1 if memory runs out. */
int64_t elaswave_simulate(int64_t num_legs, int64_t num_members, const int64_t *member, const int64_t *times,
                          const uint8_t *is_first, const int64_t *forward, const int64_t *backward,
                          const int64_t *may_wait, const int64_t *may_hold, int32_t split, int32_t in_order,
                          int64_t *began, int64_t *num_began) {
    Run run = {.member = member, .times = times, .is_first = is_first, .forward = forward, .backward = backward,
               .may_wait = may_wait, .may_hold = may_hold, .split = split, .in_order = in_order, .num_legs = num_legs,
               .began = began};
    Item *items = malloc((KINDS * num_legs + num_members + 1) * sizeof *items);
    int64_t *numbers = malloc((2 * num_legs + 3 * num_members + 2) * sizeof *numbers);
    run.members = calloc(num_members + 1, sizeof *run.members);
    int64_t found = -1;
    if (items && numbers && run.members) {
        run.ends.items = items + KINDS * num_legs;
        run.woken = numbers + 2 * num_legs;
        prepare(&run, num_members, items, numbers, numbers + num_legs);
        found = work(&run, num_members);
        *num_began = run.num_began;
    }
    free(items), free(numbers), free(run.members);
    return found;
}
