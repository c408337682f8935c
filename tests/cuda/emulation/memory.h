// The state of the emulated devices, and their memory, which is host memory.
#pragma once
#include <c10/core/Allocator.h>

#include <cstring>
#include <map>
#include <mutex>

constexpr int MAX_DEVICES = 8;
constexpr int64_t BLOCK_BYTES = 512;  // PyTorch's CUDA allocator rounds sizes up to this

// compiled.py declares the same fields.
struct State {
  int64_t capacity = 16LL << 30;  // as much as a T4 has
  int64_t used[MAX_DEVICES] = {};
  int64_t peak[MAX_DEVICES] = {};
  int64_t synchronizations = 0;
  bool has_started = false;
  bool is_bad_fork = false;
};
extern "C" {
State state;
}

static thread_local c10::DeviceIndex current_device = 0;

// Objects that are made with `new` are never destroyed, because tensors may outlive the static ones.
static auto& memory_lock = *new std::mutex;
static auto& pinned_sizes = *new std::map<const char*, size_t>;

static void refuse_bad_fork() {
  TORCH_CHECK(!state.is_bad_fork, "CUDA error: initialization error (used in a forked process)");
}

static bool is_pinned(const void* data) {
  std::lock_guard guard(memory_lock);
  auto address = static_cast<const char*>(data);
  auto next = pinned_sizes.upper_bound(address);
  if (next == pinned_sizes.begin()) return false;
  auto [start, size] = *std::prev(next);
  return address < start + size;
}

// Allocates on the current device, or page-locked memory for the CPU.
class Memory : public c10::Allocator {
 public:
  explicit Memory(c10::DeviceType type) : type(type) {}

  c10::DataPtr allocate(size_t bytes) override {
    refuse_bad_fork();
    int64_t size = (bytes + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
    c10::Device device(type, type == c10::kCUDA ? current_device : -1);
    std::lock_guard guard(memory_lock);
    if (device.is_cuda()) {
      auto& used = state.used[current_device];
      TORCH_CHECK_WITH(OutOfMemoryError, used + size <= state.capacity, "CUDA out of memory: ", size, " bytes.");
      used += size;
      state.peak[current_device] = std::max(state.peak[current_device], used);
    }
    char* data = nullptr;
    if (size) {
      data = static_cast<char*>(aligned_alloc(BLOCK_BYTES, size));
      memset(data, 0xFF, size);  // NaN until it is written
    }
    if (device.is_cpu()) pinned_sizes[data] = size;
    return {data, new Block{data, size, device}, release, device};
  }

  void copy_data(void* target, const void* source, size_t bytes) const override { memcpy(target, source, bytes); }

 private:
  struct Block {
    char* data;
    int64_t size;
    c10::Device device;
  };
  c10::DeviceType type;

  static void release(void* context) {
    std::unique_ptr<Block> block(static_cast<Block*>(context));
    std::lock_guard guard(memory_lock);
    if (block->device.is_cpu()) {
      pinned_sizes.erase(block->data);
    } else {
      state.used[block->device.index()] -= block->size;
    }
    free(block->data);
  }
};

static auto& device_memory = *new Memory(c10::kCUDA);
static auto& pinned_memory = *new Memory(c10::kCPU);
