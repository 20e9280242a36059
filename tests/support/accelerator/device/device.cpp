/* An accelerator for machines that have none. It computes with torch's own CPU kernels, but is another device
in all that code can get wrong: its memory, its order of work, and what its host has to wait for.

- Memory. A tensor's address has no access rights; its bytes lie SPACE further on, which only the kernels here know.
  CPU code that uses the address reads zeros, its place in Python is noted, and the next operation raises.
- Order. Every stream and the host have a vector clock. Two operations that touch the same bytes, one of them writing,
  raise when no event and no wait of the host orders them, however the race would have ended.
- Waiting. What is copied to pinned memory without blocking arrives when the host has waited for it. Until then there is
  rubbish, in pages without access rights. What is copied from there must not change before that. */

#include "compute.h"

namespace pretend {

struct Event {
  Clock clock;
  double time_ms;
  int looks; /* how often it says that it has not happened yet, to who only asks */
};
int looks = 2;

double now_ms() {
  return std::chrono::duration<double, std::milli>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static c10::Device device() { return c10::Device(DEVICE, 0); }
  static c10::Stream stream(int id) { return c10::Stream(c10::Stream::UNSAFE, device(), id); }

  c10::DeviceType type() const override { return DEVICE; }
  c10::Device exchangeDevice(c10::Device) const override { return device(); }
  c10::Device getDevice() const override { return device(); }
  void setDevice(c10::Device) const override {}
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }

  c10::Stream getStream(c10::Device) const noexcept override { return stream(current); }
  c10::Stream getDefaultStream(c10::Device) const override { return stream(0); }
  c10::Stream getNewStream(c10::Device, int) const override {
    Lock lock(mutex);
    return stream(1 + (num_streams++ - 1) % (STREAMS - 1));
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override { return getNewStream(device, 0); }
  c10::Stream exchangeStream(c10::Stream next) const noexcept override {
    int last = current;
    current = int(next.id());
    return stream(last);
  }
  bool queryStream(const c10::Stream& stream) const override {
    Lock lock(mutex);
    for (const auto& flight : flights)
      if (flight.stream == stream.id()) return false;
    return true;
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    heed_trouble(true);
    Lock lock(mutex);
    complain_of_trespasses();
    learn(knows[stream.id()]);
  }
  void synchronizeDevice(const c10::DeviceIndex) const override {
    heed_trouble(true);
    Lock lock(mutex);
    complain_of_trespasses();
    for (int i = 0; i < STREAMS; i++) learn(knows[i]);
  }

  void record(void** event, const c10::Stream& stream, const c10::DeviceIndex, const c10::EventFlag) const override {
    Lock lock(mutex);
    if (!*event) *event = new Event;
    join(knows[stream.id()], knows[HOST]);
    *static_cast<Event*>(*event) = {knows[stream.id()], now_ms(), looks};
  }
  void block(void* event, const c10::Stream& stream) const override {
    Lock lock(mutex);
    if (event) join(knows[stream.id()], static_cast<Event*>(event)->clock);
  }
  bool queryEvent(void* event) const override {
    heed_trouble(false);
    Lock lock(mutex);
    if (!event) return true;
    if (trouble == HANGS) return false;
    Clock waited = knows[HOST]; /* what the host has waited for has happened */
    join(waited, static_cast<Event*>(event)->clock);
    if (waited != knows[HOST] && static_cast<Event*>(event)->looks-- > 0) return false;
    learn(static_cast<Event*>(event)->clock);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    heed_trouble(true);
    Lock lock(mutex);
    complain_of_trespasses();
    if (event) learn(static_cast<Event*>(event)->clock);
  }
  void destroyEvent(void* event, const c10::DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  double elapsedTime(void* first, void* last, const c10::DeviceIndex) const override {
    return static_cast<Event*>(last)->time_ms - static_cast<Event*>(first)->time_ms;
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    memory.recordStream(data, stream);
  }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool isPinnedPtr(const void* address) const override { return pinned.has(address); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned; }
  c10::Device getDeviceFromPtr(void*) const override { return Guard::device(); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override { resize_storage(storage, size); }
};

int begin() {
  open_space();
  c10::SetAllocator(DEVICE, &memory);
  c10::impl::registerDeviceGuard(DEVICE, new Guard);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  return 0;
}
const int begun = begin();

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&compute>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("as_strided", as_strided);
  m.impl("view", view);
  m.impl("_reshape_alias", reshape_alias);
  m.impl("set_.source_Storage_storage_offset", set_storage);
  m.impl("set_.source_Storage", set_whole_storage);
  m.impl("resize_", give_size);
  m.impl("_copy_from", copy_from);
  m.impl("_local_scalar_dense", number);
  m.impl("record_stream", record_stream);
  m.impl("convolution_overrideable", torch::CppFunction::makeFromBoxedFunction<&compute>());
  m.impl("convolution_backward_overrideable", torch::CppFunction::makeFromBoxedFunction<&compute>());
}

/* Where the CPU has a kernel of its own, the formula that torch has for any device would give other bits. */
int take_kernels_of_cpu() {
  static torch::Library library(torch::Library::IMPL, "aten", KEY, __FILE__, __LINE__);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findOp(name);
    if (name.name.rfind("aten::", 0) || !op || op->hasKernelForDispatchKey(KEY)) continue;
    if (!op->hasKernelForDispatchKey(c10::DispatchKey::CPU)) continue;
    if (op->hasKernelForDispatchKey(c10::DispatchKey::CompositeExplicitAutograd) ||
        op->hasKernelForDispatchKey(c10::DispatchKey::CompositeImplicitAutograd))
      library.impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<&compute>());
  }
  return 0;
}
const int taken = take_kernels_of_cpu();

} // namespace pretend

namespace at::native {
REGISTER_PRIVATEUSE1_DISPATCH(_fused_sdp_choice_stub, &pretend::attention_kernel)
}

extern "C" {
void pretend_counts(int64_t* out) { memcpy(out, &pretend::counts, sizeof pretend::counts); }
void pretend_watch() { pretend::watch(); }
void pretend_settings(int64_t limit, int32_t waits_allowed, int32_t looks_at_events, int32_t trouble) {
  if (limit > 0) pretend::memory.limit = size_t(limit);
  pretend::may_wait = waits_allowed, pretend::looks = looks_at_events;
  pretend::trouble = trouble;
}
}
