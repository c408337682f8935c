// Runs each operator that is called with CUDA tensors through the CPU's kernel, and refuses what CUDA refuses.
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <pthread.h>
#include <torch/library.h>

#include <set>

#include "devices.h"

using at::Tensor;
using torch::jit::Stack;

constexpr DispatchKeySet CPU_KEYS(DispatchKey::CPU);
constexpr DispatchKeySet CUDA_KEYS(DispatchKey::CUDA);
static const std::set<std::string> ONLY_METADATA = {"aten::set_", "aten::resize_", "aten::is_set_to"};
// The host needs a value from the device for these, such as the size of the result.
static const std::set<std::string> SYNCHRONIZING = {
    "aten::_local_scalar_dense", "aten::nonzero", "aten::masked_select", "aten::equal", "aten::_unique2",
    "aten::unique_dim", "aten::unique_consecutive", "aten::bincount", "aten::repeat_interleave"};

static void release_alias(void* storage) { delete static_cast<Storage*>(storage); }

// Returns a CPU tensor with the same memory.
static Tensor make_alias(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  const Storage& original = tensor.storage();
  DataPtr data(const_cast<void*>(original.data()), new Storage(original), release_alias, kCPU);
  Storage storage(Storage::use_byte_size_t(), original.nbytes(), std::move(data), GetCPUAllocator(), true);
  auto alias = at::detail::make_tensor<TensorImpl>(std::move(storage), CPU_KEYS, tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return alias;
}

static Tensor allocate(IntArrayRef sizes, IntArrayRef strides, ScalarType type) {
  return at::detail::empty_strided_generic(sizes, strides, &device_memory, CUDA_KEYS, type);
}

static IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor() && value.toTensor().defined()) return change(value.toTensor());
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), change));
  return list;
}

static Device find_device(ArrayRef<IValue> arguments) {
  std::optional<Device> device;
  for (const auto& argument : arguments) {
    if (argument.isDevice() && argument.toDevice().is_cuda()) return argument.toDevice();
    map_tensors(argument, [&](const Tensor& tensor) {
      if (!device && tensor.is_cuda()) device = tensor.device();
      return tensor;
    });
    if (device) return *device;
  }
  return kCUDA;
}

static Tensor copy(const Tensor& target, const Tensor& source, bool non_blocking) {
  refuse_bad_fork();
  const Tensor& host = target.is_cuda() ? source : target;
  bool is_transfer = host.is_cpu() && target.numel() && host.storage().data_ptr().get_deleter() != release_alias;
  bool is_queued = non_blocking && (target.is_cuda() || is_pinned(host.const_data_ptr()));
  if (is_transfer && !is_queued) state.synchronizations++;
  make_alias(target).copy_(make_alias(source));
  return target;
}

// Returns the result of an operator that allocates or transfers memory; nothing for others.
static std::optional<Tensor> run_on_memory(const std::string& name, ArrayRef<IValue> arguments) {
  auto dtype = [&](int i) { return arguments[i].toOptional<ScalarType>().value_or(get_default_dtype_as_scalartype()); };
  if (name == "aten::empty" && arguments.size() == 6) {
    auto format = arguments[5].toOptional<MemoryFormat>();
    return at::detail::empty_generic(arguments[0].toIntVector(), &device_memory, CUDA_KEYS, dtype(1), format);
  }
  if (name == "aten::empty_strided") return allocate(arguments[0].toIntVector(), arguments[1].toIntVector(), dtype(2));
  if (name == "aten::set_" && arguments.size() == 1) {
    const Tensor& tensor = arguments[0].toTensor();
    return tensor.set_(allocate({0}, {1}, tensor.scalar_type()));
  }
  if (name == "aten::copy_") return copy(arguments[0].toTensor(), arguments[1].toTensor(), arguments[2].toBool());
  return std::nullopt;
}

static void refuse_other_device(const Tensor& tensor, const Argument& argument, bool is_list, const std::string& name) {
  bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
  bool may_be_on_host = is_list ? argument.name() == "indices" : tensor.dim() == 0 && !is_written;
  TORCH_CHECK(tensor.is_cuda() ? tensor.get_device() == current_device : may_be_on_host,
              "Expected all tensors to be on the same device, but found cuda:", int(current_device), " and ",
              tensor.device(), " (", argument.name(), " of ", name, ")");
}

// The tensors of one call, as the CPU's kernel gets them.
class Aliases {
 public:
  Tensor to_host(const Tensor& tensor) {
    Tensor& alias = aliases[tensor.unsafeGetTensorImpl()];
    if (!alias.defined()) {
      alias = make_alias(tensor);
      originals[alias.unsafeGetTensorImpl()] = tensor;
    }
    return alias;
  }

  // A kernel may resize its out= arguments.
  void follow_resizes() {
    for (auto& [_, alias] : aliases) {
      Tensor& tensor = originals[alias.unsafeGetTensorImpl()];
      bool has_layout = tensor.sizes() == alias.sizes() && tensor.strides() == alias.strides();
      if (has_layout && tensor.storage().data() == alias.storage().data()) continue;
      Tensor values = alias.clone();
      make_alias(tensor.resize_(values.sizes())).copy_(values);
    }
  }

  Tensor to_device(const Tensor& result) {
    auto original = originals.find(result.unsafeGetTensorImpl());
    if (original != originals.end()) return original->second;
    Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
    Tensor moved = allocate(dense.sizes(), dense.strides(), dense.scalar_type());
    make_alias(moved).copy_(dense);
    return moved;
  }

 private:
  std::map<TensorImpl*, Tensor> aliases;
  std::map<TensorImpl*, Tensor> originals;
};

// The stack has the arguments from `first` on, and gets the results in their place.
static void run_kernel(const OperatorHandle& op, Stack& stack, size_t first) {
  const auto& schema = op.schema();
  refuse_bad_fork();
  if (SYNCHRONIZING.contains(schema.name())) state.synchronizations++;
  Aliases aliases;
  for (size_t i = first; i < stack.size(); i++) {
    const auto& argument = schema.arguments()[i - first];
    if (stack[i].isDevice()) stack[i] = Device(kCPU);
    if (stack[i].isNone() && argument.name() == "generator") stack[i] = default_generators.at(current_device);
    stack[i] = map_tensors(stack[i], [&](const Tensor& tensor) {
      refuse_other_device(tensor, argument, stack[i].isList(), schema.name());
      return aliases.to_host(tensor);
    });
  }
  op.redispatchBoxed(CPU_KEYS, &stack);
  aliases.follow_resizes();
  for (size_t i = first; i < stack.size(); i++) {
    stack[i] = map_tensors(stack[i], [&](const Tensor& result) { return aliases.to_device(result); });
  }
}

static bool returns_view(const FunctionSchema& schema) {
  auto* alias = schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
  return alias && !alias->isWrite();
}

static void run(const OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  size_t first = stack->size() - schema.arguments().size();
  auto arguments = ArrayRef<IValue>(*stack).slice(first);
  DeviceGuard guard(find_device(arguments));
  if (auto result = run_on_memory(schema.name(), arguments)) {
    stack->resize(first);
    stack->push_back(*result);
  } else if (ONLY_METADATA.contains(schema.name()) || returns_view(schema)) {
    op.redispatchBoxed(CPU_KEYS, stack);
  } else {
    run_kernel(op, *stack, first);
  }
}

static torch::Library& open_library(const char* space) {
  return *new torch::Library(torch::Library::IMPL, space, DispatchKey::CUDA, __FILE__, __LINE__);
}

// Takes over an operator for which even the CPU build has a CUDA kernel.
extern "C" void replace_kernel(const char* space, const char* name) {
  open_library(space).impl(name, torch::CppFunction::makeFromBoxedFunction<&run>());
}

extern "C" void install() {
  open_library("_").fallback(torch::CppFunction::makeFromBoxedFunction<&run>());
  replace_kernel("aten", "copy_");
  SetAllocator(kCUDA, &device_memory);
  auto begin_child = [] {
    memory_lock.unlock();
    state.is_bad_fork = state.has_started;
  };
  pthread_atfork([] { memory_lock.lock(); }, [] { memory_lock.unlock(); }, begin_child);
}
