// Replaces a CUDA kernel of PyTorch with its CPU kernel, which runs on the same memory.
//
// It keeps the two habits of CUDA by which a script can go wrong: a kernel refuses tensors on different devices, and
// some operations wait for their stream.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/CPUAllocator.h>
#include <c10/cuda/CUDAFunctions.h>
#include <c10/cuda/CUDAStream.h>
#include <torch/library.h>

#include "runtime.h"

namespace {

using at::Tensor;
using torch::jit::Stack;

constexpr uint64_t OFFSETS_PER_CALL = 4;  // A CUDA generator accepts only offsets that are multiples of this.
constexpr uint64_t SEED_SPACING = 1000003;

// Return a CPU tensor on the same memory. Like a CUDA graph, it does not keep that memory alive.
Tensor host_view_of(const Tensor& tensor) {
  if (!tensor.defined() || !tensor.is_cuda()) return tensor;
  c10::DataPtr memory(const_cast<void*>(tensor.storage().data()), at::kCPU);
  c10::Storage storage({}, tensor.storage().nbytes(), std::move(memory), c10::GetCPUAllocator(), true);
  c10::DispatchKeySet keys(c10::DispatchKey::CPU);
  auto view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return view;
}

template <class Function>
c10::IValue map_tensors(const c10::IValue& value, Function&& function) {
  if (value.isTensor()) return function(value.toTensor());
  if (!value.isList()) return value;
  c10::impl::GenericList mapped(value.toList().elementType());
  for (const auto& item : value.toListRef()) mapped.push_back(map_tensors(item, function));
  return mapped;
}

// Turns off autograd, autocast and Python's modes, as they are inside a kernel.
struct InsideKernel {
  c10::impl::ForceDispatchKeyGuard guard{c10::default_included_set,
                                         c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

// One call of an operator.
class Call {
 public:
  Call(const c10::OperatorHandle& op, Stack arguments) : op_(op), name_(op.schema().name()), arguments_(arguments) {
    for (size_t index = 0; index < arguments_.size(); index++) add_host_argument(index);
    TORCH_CHECK(is_copy() || !has_host_tensor_, name_,
                ": expected all tensors to be on the same device, but found cuda and cpu");
    if (!device_ || !device_->has_index()) device_ = c10::Device(at::kCUDA, c10::cuda::current_device());
    replace_generators();
  }

  // Run the CPU kernel, and push its results as tensors on the device.
  void run(Stack* stack) {
    Stack results = host_arguments_;
    op_.callBoxed(&results);
    follow_resized_outputs();
    for (auto& result : results) {
      stack->push_back(map_tensors(result, [&](const Tensor& on_host) { return move_to_device(on_host); }));
    }
    auto stream = c10::cuda::getCurrentCUDAStream(device_->index());
    if (fake_gpu::is_capturing(stream)) fake_gpu::record(stream, replay());
    if (waits_for_stream()) c10::cuda::stream_synchronize(stream);
  }

 private:
  struct Input {
    Tensor given;
    Tensor on_host;
  };

  bool is_copy() const { return name_ == "aten::copy_" || name_ == "aten::_foreach_copy_"; }

  const std::string& argument_name(size_t index) const { return op_.schema().arguments()[index].name(); }

  void add_host_argument(size_t index) {
    const auto& argument = arguments_[index];
    if (argument.isDevice()) {
      device_ = argument.toDevice();
      host_arguments_.push_back(c10::Device(at::kCPU));
      return;
    }
    host_arguments_.push_back(map_tensors(argument, [&](const Tensor& tensor) {
      if (!tensor.defined()) return tensor;
      check_device(tensor, argument_name(index));
      inputs_.push_back({tensor, host_view_of(tensor)});
      return inputs_.back().on_host;
    }));
  }

  void check_device(const Tensor& tensor, const std::string& argument) {
    if (tensor.is_cuda()) {
      bool fits = is_copy() || !device_ || device_ == tensor.device();
      TORCH_CHECK(fits, name_, ": expected all tensors to be on the same device");
      device_ = tensor.device();
      return;
    }
    bool may_be_on_host = !is_copy() && (tensor.dim() == 0 || argument == "indices");
    if (may_be_on_host) return;
    has_host_tensor_ = true;
    if (tensor.numel() && !fake_gpu::is_pinned(tensor.const_data_ptr())) has_pageable_tensor_ = true;
  }

  // Derive each CPU generator from the CUDA one, so that seeding that one and restoring its state both work.
  void replace_generators() {
    for (size_t index = 0; index < arguments_.size(); index++) {
      if (argument_name(index) != "generator") continue;
      const auto& given = arguments_[index];
      auto generator = given.isGenerator() ? given.toGenerator() : at::globalContext().defaultGenerator(*device_);
      uint64_t seed = generator.current_seed() * SEED_SPACING + generator.get_offset() / OFFSETS_PER_CALL;
      host_arguments_[index] = at::detail::createCPUGenerator(seed);
      generator.set_offset(generator.get_offset() + OFFSETS_PER_CALL);
    }
  }

  // The CPU kernel has resized only the view of an `out=` tensor.
  void follow_resized_outputs() {
    for (auto& [given, on_host] : inputs_) {
      if (!given.is_cuda() || given.sizes() == on_host.sizes()) continue;
      given.resize_(on_host.sizes());
      host_view_of(given).copy_(on_host.clone());
      on_host.set_(host_view_of(given));
    }
  }

  Tensor move_to_device(const Tensor& result) {
    new_results_.emplace_back();
    if (!result.defined()) return result;
    for (auto& [given, on_host] : inputs_) {
      if (on_host.is_same(result)) return given;
    }
    auto options = result.options().device(*device_);
    Tensor on_device = result.is_non_overlapping_and_dense()
                           ? at::empty_strided(result.sizes(), result.strides(), options)
                           : at::empty(result.sizes(), options);
    new_results_.back() = host_view_of(on_device);
    new_results_.back().copy_(result);
    return on_device;
  }

  // Return work that repeats this call on the same addresses.
  fake_gpu::Work replay() const {
    return [op = op_, arguments = host_arguments_, targets = new_results_] {
      InsideKernel inside_kernel;
      Stack results = arguments;
      op.callBoxed(&results);
      auto target = targets.begin();
      for (auto& result : results) {
        map_tensors(result, [&](const Tensor& values) {
          if (target->defined()) target->copy_(values);
          target++;
          return values;
        });
      }
    };
  }

  bool waits_for_stream() const {
    if (!is_copy()) {  // The host needs the results of these, or their sizes.
      return name_ == "aten::nonzero" || name_ == "aten::equal" || name_ == "aten::masked_select" ||
             name_.starts_with("aten::_unique");
    }
    bool is_non_blocking = arguments_[2].toBool();
    bool writes_pageable_memory = has_pageable_tensor_ && inputs_.front().given.is_cpu();
    return has_host_tensor_ && (!is_non_blocking || writes_pageable_memory);
  }

  c10::OperatorHandle op_;
  std::string name_;
  Stack arguments_;
  Stack host_arguments_;
  std::vector<Input> inputs_;
  // A host view for each tensor among the results; undefined for those that are inputs.
  std::vector<Tensor> new_results_;
  std::optional<c10::Device> device_;
  bool has_host_tensor_ = false;
  bool has_pageable_tensor_ = false;
};

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

void run_on_host(const c10::OperatorHandle& op, Stack* stack) {
  InsideKernel inside_kernel;
  Stack arguments = torch::jit::pop(*stack, op.schema().arguments().size());
  Call(op, std::move(arguments)).run(stack);
}

}  // namespace

extern "C" void fake_gpu_replace_kernel(const char* name) {
  static auto* library = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  IgnoreWarnings ignore;  // PyTorch warns that a kernel is overridden.
  c10::WarningUtils::WarningHandlerGuard guard(&ignore);
  library->impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}
