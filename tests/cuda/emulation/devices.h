// Answers what PyTorch asks about CUDA devices.
#pragma once
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "memory.h"

using namespace c10;

// There is a device for each entry of CUDA_VISIBLE_DEVICES, and one without that variable.
extern "C" int count_devices() {
  const char* variable = getenv("CUDA_VISIBLE_DEVICES");
  std::string visible = variable ? variable : "0";
  if (visible.empty() || visible == "-1") return 0;
  return std::min<int>(1 + std::count(visible.begin(), visible.end(), ','), MAX_DEVICES);
}

// C++ sees one stream on each device, whose work is always complete. streams.py has the others.
struct Guard : impl::NoOpDeviceGuardImpl<kCUDA> {
  DeviceIndex deviceCount() const noexcept override { return count_devices(); }
  Device getDevice() const override { return {kCUDA, current_device}; }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() <= 0 || device.index() < count_devices(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void record(void**, const Stream&, const DeviceIndex, const EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeEvent(void*) const override { state.synchronizations++; }
  void synchronizeDevice(const DeviceIndex) const override { state.synchronizations++; }
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard)

// Returns the current device, and changes it unless the index is -1.
extern "C" int exchange_device(int index) {
  int before = current_device;
  if (index >= 0) current_device = index;
  return before;
}

static auto& default_generators = *new std::vector<at::Generator>;

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return count_devices(); }
  bool hasCUDA() const override { return count_devices(); }
  bool hasPrimaryContext(DeviceIndex) const override { return state.has_started; }
  int getNumGPUs() const override { return count_devices(); }
  DeviceIndex deviceCount() const override { return count_devices(); }
  DeviceIndex getCurrentDevice() const override { return ::current_device; }
  DeviceIndex current_device() const override { return ::current_device; }
  bool isPinnedPtr(const void* data) const override { return ::is_pinned(data); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  Allocator* getCUDADeviceAllocator() const override { return &device_memory; }
  double batchnormMinEpsilonCuDNN() const override { return 0; }
  const Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generators.at(index < 0 ? ::current_device : index);
  }
  // runtime.py asks for the default generators first. They can't be made while the library loads.
  Generator getNewGenerator(DeviceIndex) const override {
    auto generator = detail::createCPUGenerator();
    if (default_generators.size() < count_devices()) default_generators.push_back(generator);
    return generator;
  }
};
REGISTER_CUDA_HOOKS(CUDAHooks)
}  // namespace at
