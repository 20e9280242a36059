/* CPU code that uses an address of the device, or pinned memory too early: it is noted with its place in Python. */
#pragma once

#include "order.h"

namespace pretend {

char* space = nullptr; /* addresses of the device, their bytes, and pinned memory of the host */
char* host_space = nullptr;
volatile sig_atomic_t trespasses = 0, too_early = 0;
int notes = -1; /* a file in memory: where in Python it happened */
const char* (*dump)(int, void*) = nullptr;
void* (*thread_state)() = nullptr;
struct sigaction before;

void on_fault(int, siginfo_t* info, void*) {
  char* at = static_cast<char*>(info->si_addr);
  bool early = at >= host_space && at < host_space + HOST_SPACE;
  if (!early && (at < space || at >= space + SPACE)) { /* none of ours: it happens again, and ends as it would have */
    sigaction(SIGSEGV, &before, nullptr);
    return;
  }
  if (early) {
    mprotect(host_space + (at - host_space) / PAGE * PAGE, PAGE, PROT_READ | PROT_WRITE);
  } else {
    mprotect(space + (at - space) / OPENED * OPENED, OPENED, PROT_READ | PROT_WRITE);
  }
  if (!trespasses) too_early = early;
  if (!trespasses && dump && thread_state) dump(notes, thread_state());
  trespasses = trespasses + 1;
}

/* To be called again where something else has taken the signal since, such as Python's faulthandler. */
void watch() {
  struct sigaction action = {}, found = {};
  action.sa_sigaction = on_fault;
  action.sa_flags = SA_SIGINFO | SA_NODEFER;
  sigaction(SIGSEGV, &action, &found);
  if (found.sa_sigaction != on_fault) before = found;
}

void open_space() {
  size_t wanted = 2 * SPACE + HOST_SPACE;
  void* found = mmap(nullptr, wanted, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  TORCH_CHECK(found != MAP_FAILED, "pretend: no room for ", wanted, " bytes of addresses");
  space = static_cast<char*>(found), host_space = space + 2 * SPACE;
  int failed = mprotect(space + SPACE, SPACE + HOST_SPACE, PROT_READ | PROT_WRITE);
  TORCH_CHECK(!failed, "pretend: no room for device memory");
  notes = memfd_create("pretend", MFD_CLOEXEC);
  dump = reinterpret_cast<decltype(dump)>(dlsym(RTLD_DEFAULT, "PyUnstable_DumpTraceback"));
  thread_state = reinterpret_cast<decltype(thread_state)>(dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState"));
  watch();
}

void complain_of_trespasses() {
  if (!trespasses) return;
  std::string where(size_t(lseek(notes, 0, SEEK_END)), ' ');
  if (pread(notes, where.data(), where.size(), 0) < 0) where.clear();
  if (ftruncate(notes, 0) == 0) lseek(notes, 0, SEEK_SET);
  trespasses = 0;
  madvise(space, SPACE, MADV_DONTNEED);
  mprotect(space, SPACE, PROT_NONE);
  TORCH_CHECK(!too_early,
              "CPU code has touched pinned memory before a copy to it had arrived; wait for the copy first. ", where);
  TORCH_CHECK(false, "CPU code has touched device memory; copy it to the host first. ", where);
}

char* bytes_of(const void* address) { return static_cast<char*>(const_cast<void*>(address)) + SPACE; }

} // namespace pretend
