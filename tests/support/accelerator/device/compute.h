/* Operations: copies between device and host, views, and everything else by the kernels that torch has for the CPU. */
#pragma once

#include "memory.h"

namespace pretend {

bool is_ours(const Tensor& x) { return x.defined() && x.device().type() == DEVICE; }

/* The same bytes as a CPU tensor, for a kernel. */
Tensor face(const Tensor& x) {
  auto options = x.options().device(at::kCPU);
  if (!x.numel()) return at::empty_strided(x.sizes(), x.strides(), options);
  return at::from_blob(bytes_of(x.data_ptr()), x.sizes(), x.strides(), options);
}

/* An operation joins the current stream. */
void launch() {
  heed_trouble(false);
  complain_of_trespasses();
  join(knows[current], knows[HOST]);
  knows[current][current]++;
  counts.operations++;
}

void touch(const Tensor& x, bool writes, const std::string& by) {
  if (!is_ours(x) || !x.numel()) return;
  size_t first = size_t(x.data_ptr()), span = x.element_size();
  for (int64_t i = 0; i < x.dim(); i++) span += (x.size(i) - 1) * x.stride(i) * x.element_size();
  Block& block = memory.block_of(x.data_ptr());
  Access mine = {first, first + span, current, knows[current][current], writes, &by};
  std::vector<Access> kept;
  for (const auto& other : block.accesses) {
    if (Memory::behind(other, knows[HOST])) continue; /* all that comes from now on lies behind it */
    bool meets = other.first < mine.last && mine.first < other.last && (writes || other.writes);
    TORCH_CHECK(!meets || Memory::behind(other, knows[current]), "race: ", by, " on stream ", current,
                writes ? " writes" : " reads", " what ", *other.by, " on stream ", other.stream,
                other.writes ? " writes" : " reads",
                ", and no event orders them (or memory was freed without record_stream)");
    bool inside = mine.first <= other.first && other.last <= mine.last;
    bool covered = inside && other.stream == current && other.writes <= writes;
    if (!covered) kept.push_back(other);
  }
  kept.push_back(mine);
  block.accesses = std::move(kept);
}

const std::string COPY = "copy";

/* A copy uses pinned memory: what is still to arrive there is on its way before it, or races with it. If the copy
overwrites that memory, so is what still leaves from there. */
void arrive_before(char* at, size_t size, bool overwrites) {
  std::vector<Flight> left;
  for (auto& other : flights) {
    if (!(other.arrives || overwrites) || other.host >= at + size || at >= other.host + other.bytes.size()) {
      left.push_back(std::move(other));
      continue;
    }
    bool before = other.at <= knows[current][other.stream];
    TORCH_CHECK(before, "race: a copy uses pinned memory, which another still uses");
    land(other);
  }
  flights = std::move(left);
}

Tensor copy_from(const Tensor& source, const Tensor& target, bool non_blocking) {
  heed_trouble(!non_blocking && is_ours(source) != is_ours(target));
  Lock lock(mutex);
  launch();
  touch(source, false, COPY), touch(target, true, COPY);
  bool leaves = is_ours(source), comes = is_ours(target);
  size_t size = target.nbytes();
  if (leaves && comes) {
    face(target).copy_(face(source));
    return target;
  }
  (comes ? counts.bytes_in : counts.bytes_out) += size;
  const Tensor& host = comes ? source : target;
  bool plain = source.dtype() == target.dtype() && source.is_contiguous() && target.is_contiguous() && size;
  if (!non_blocking || !plain || !pinned.has(host.data_ptr())) {
    if (!(non_blocking && comes)) wait_unasked(COPY);
    comes ? face(target).copy_(source) : target.copy_(face(source));
    return target;
  }
  char* at = static_cast<char*>(host.data_ptr());
  Flight flight = {current, knows[current][current], at, {}, leaves};
  arrive_before(at, size, leaves);
  char* from = leaves ? bytes_of(source.data_ptr()) : at;
  flight.bytes.assign(from, from + size);
  leaves ? memset(at, RUBBISH, size) : memcpy(bytes_of(target.data_ptr()), at, size);
  guard(flight, PROT_NONE);
  flights.push_back(std::move(flight));
  return target;
}

Tensor empty_strided(IntArrayRef size, IntArrayRef stride, optional<at::ScalarType> dtype, optional<at::Layout>,
                     optional<at::Device>, optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, &memory, c10::DispatchKeySet(KEY),
                                           dtype.value_or(c10::get_default_dtype_as_scalartype()));
}

Tensor empty(IntArrayRef size, optional<at::ScalarType> dtype, optional<at::Layout>, optional<at::Device>,
             optional<bool>, optional<at::MemoryFormat> format) {
  auto type = dtype.value_or(c10::get_default_dtype_as_scalartype());
  return at::detail::empty_generic(size, &memory, c10::DispatchKeySet(KEY), type, format);
}

/* A tensor on memory that is there: what every view is. */
Tensor placed(const Tensor& on, IntArrayRef size, IntArrayRef stride, int64_t offset) {
  auto storage = c10::Storage(on.storage());
  auto x = at::detail::make_tensor<c10::TensorImpl>(c10::TensorImpl::VIEW, std::move(storage), on.key_set(), on.dtype());
  x.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
  return x;
}

Tensor as_strided(const Tensor& x, IntArrayRef size, IntArrayRef stride, optional<int64_t> offset) {
  return placed(x, size, stride, offset.value_or(x.storage_offset()));
}

Tensor view(const Tensor& x, IntArrayRef size) {
  auto wanted = at::infer_size_dv(size, x.numel());
  auto stride = at::detail::computeStride(x.sizes(), x.strides(), wanted);
  TORCH_CHECK(stride.has_value(), "view size is not compatible with the tensor's size and stride; use reshape");
  return placed(x, wanted, *stride, x.storage_offset());
}

Tensor reshape_alias(const Tensor& x, IntArrayRef size, IntArrayRef stride) {
  return placed(x, size, stride, x.storage_offset());
}

Tensor& set_storage(Tensor& x, at::Storage storage, int64_t offset, IntArrayRef size, IntArrayRef stride) {
  x.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  x.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
  return x;
}

Tensor& set_whole_storage(Tensor& x, at::Storage storage) {
  int64_t size = int64_t(storage.nbytes() / x.element_size());
  return set_storage(x, std::move(storage), 0, {size}, {1});
}

/* FSDP2 frees gathered weights by a size of 0, while tensors of this storage remain. */
void resize_storage(const c10::Storage& storage, size_t size) {
  auto data = memory.allocate(size);
  if (size_t kept = std::min(size, storage.nbytes())) memcpy(bytes_of(data.get()), bytes_of(storage.data()), kept);
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(size);
}

const Tensor& give_size(const Tensor& x, IntArrayRef size, optional<at::MemoryFormat>) {
  auto* impl = x.unsafeGetTensorImpl();
  size_t wanted = (c10::multiply_integers(size) + x.storage_offset()) * x.element_size();
  if (x.storage().nbytes() < wanted) resize_storage(x.storage(), wanted);
  impl->set_sizes_contiguous(size);
  return x;
}

at::Scalar number(const Tensor& x) {
  heed_trouble(true);
  Lock lock(mutex);
  static const std::string name = "item";
  launch();
  touch(x, false, name);
  wait_unasked(name);
  return at::_local_scalar_dense(face(x));
}

void record_stream(Tensor& x, c10::Stream stream) { memory.recordStream(x.storage().data_ptr(), stream); }

int64_t attention_kernel(const Tensor&, const Tensor&, const Tensor&, const optional<Tensor>&, double, bool,
                         optional<double>, bool) {
  return 0; /* the plain formula: matrix products and a softmax */
}

/* Operations whose result has a size that depends on values: a real device has its host wait for it. */
bool waits(const std::string& name) {
  static const std::set<std::string> known = {"aten::nonzero",  "aten::masked_select",      "aten::_unique2",
                                              "aten::unique_dim", "aten::unique_consecutive", "aten::bincount",
                                              "aten::equal"};
  return known.count(name);
}

/* The kernel for the CPU. Convolutions have other names on a device that torch does not know. */
void run_on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  constexpr int BEHIND_WEIGHT = 7; /* arguments */
  const std::string& name = op.schema().name();
  auto& dispatcher = c10::Dispatcher::singleton();
  at::AutoDispatchBelowADInplaceOrView guard;
  if (name == "aten::convolution_overrideable") {
    dispatcher.findSchemaOrThrow("aten::convolution", "").callBoxed(stack);
  } else if (name == "aten::convolution_backward_overrideable") {
    Tensor weight = (*stack)[stack->size() - BEHIND_WEIGHT - 1].toTensor();
    bool transposed = (*stack)[stack->size() - BEHIND_WEIGHT + 3].toBool();
    int64_t groups = (*stack)[stack->size() - BEHIND_WEIGHT + 5].toInt();
    c10::List<int64_t> bias_size({transposed ? weight.size(1) * groups : weight.size(0)});
    stack->insert(stack->end() - BEHIND_WEIGHT, bias_size);
    dispatcher.findSchemaOrThrow("aten::convolution_backward", "").callBoxed(stack);
  } else {
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  }
}

/* Everything else: torch's CPU kernel on the same bytes. */
void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  const auto& parameters = schema.arguments();
  const std::string& name = schema.name();
  size_t begin = stack->size() - parameters.size();
  std::vector<std::pair<Tensor, Tensor>> faces; /* tensors of the device, and what the kernel sees of them */
  bool made = false;                            /* on the device, by name */
  bool masked = false;                          /* indices that have to be counted first */
  auto seen = [&](const Tensor& x, bool writes) -> Tensor {
    if (!x.defined()) return x;
    if (!is_ours(x)) {
      TORCH_CHECK(!x.dim() && !writes, "Expected all tensors to be on the same device: ", name, " got one on ",
                  x.device(), " and others on pretend:0");
      return x;
    }
    touch(x, writes, name);
    for (const auto& [ours, shown] : faces)
      if (ours.is_same(x)) return shown;
    faces.emplace_back(x, face(x));
    return faces.back().second;
  };
  {
    Lock lock(mutex);
    launch();
    for (size_t i = 0; i < parameters.size(); i++) {
      auto& value = (*stack)[begin + i];
      const auto* alias = parameters[i].alias_info();
      bool writes = alias && alias->isWrite();
      if (value.isTensor()) {
        value = seen(value.toTensor(), writes);
      } else if (value.isTensorList()) {
        c10::List<Tensor> list;
        for (const Tensor& x : value.toTensorVector()) list.push_back(seen(x, writes));
        value = list;
      } else if (value.isOptionalTensorList()) {
        c10::List<optional<Tensor>> list;
        for (const optional<Tensor>& x : value.toOptionalTensorVector()) {
          masked = masked || (x && x->scalar_type() == at::kBool);
          list.push_back(x ? optional<Tensor>(seen(*x, writes)) : x);
        }
        value = list;
      } else if (value.isDevice()) {
        made = value.toDevice().type() == DEVICE;
        if (made) value = at::Device(at::kCPU);
      }
    }
    if (masked || waits(name)) wait_unasked(name);
  }
  run_on_cpu(op, stack);
  for (const auto& [ours, shown] : faces)
    if (shown.sizes() != ours.sizes()) { /* an empty result that was given its size */
      give_size(ours, shown.sizes(), std::nullopt);
      face(ours).copy_(shown);
    }
  auto back = [&](const Tensor& x) -> Tensor {
    if (!x.defined() || (faces.empty() && !made)) return x;
    for (const auto& [ours, shown] : faces)
      if (shown.is_same(x)) return ours;
    for (const auto& [ours, shown] : faces)
      if (x.numel() && x.storage().data() == shown.storage().data())
        return placed(ours, x.sizes(), x.strides(), ours.storage_offset() + x.storage_offset());
    Tensor ours = empty_strided(x.sizes(), x.strides(), x.scalar_type(), {}, {}, {});
    Lock lock(mutex);
    touch(ours, true, name);
    if (x.numel()) face(ours).copy_(x);
    return ours;
  };
  for (size_t i = stack->size() - schema.returns().size(); i < stack->size(); i++) {
    auto& value = (*stack)[i];
    if (value.isTensor()) {
      value = back(value.toTensor());
    } else if (value.isTensorList()) {
      c10::List<Tensor> list;
      for (const Tensor& x : value.toTensorVector()) list.push_back(back(x));
      value = list;
    }
  }
}

} // namespace pretend
