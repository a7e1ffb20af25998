// The C API cannot wrap the files that RocksDB reads. readahead.rs describes the policy.

#include <algorithm>
#include <atomic>
#include <memory>
#include <mutex>
#include <string>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

// As in RocksDB's db/c.cc.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

namespace {

using namespace rocksdb;

// Counts the blob files that scans have read recently. Time is measured in periods of scanned bytes.
class ScannedFiles {
 public:
  explicit ScannedFiles(uint64_t period_bytes) : period_bytes_(period_bytes) {}

  // Records a read from a file that was last read in `file_period`. Returns the number of files.
  uint64_t Record(uint64_t& file_period, uint64_t bytes) {
    std::lock_guard lock(mutex_);
    bytes_ += bytes;
    if (bytes_ > period_bytes_) {
      period_++;
      previous_files_ = files_;
      files_ = 0;
      bytes_ = 0;
    }

    if (file_period != period_) {
      file_period = period_;
      files_++;
    }
    return std::max(files_, previous_files_);
  }

 private:
  const uint64_t period_bytes_;
  std::mutex mutex_;
  uint64_t period_ = 1;
  uint64_t bytes_ = 0;
  uint64_t files_ = 0;
  uint64_t previous_files_ = 0;
};

struct Policy {
  ScannedFiles scanned;
  // The kernel reads ahead in up to this many files.
  const uint64_t kernel_files_max;
  const uint64_t step_bytes;
};

class BlobFile : public FSRandomAccessFileOwnerWrapper {
 public:
  BlobFile(std::unique_ptr<FSRandomAccessFile> file, std::shared_ptr<Policy> policy)
      : FSRandomAccessFileOwnerWrapper(std::move(file)), policy_(std::move(policy)) {}

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result, char* scratch,
                IODebugContext* debug) const override {
    const auto activity = options.io_activity;
    if (activity == Env::IOActivity::kGet || activity == Env::IOActivity::kMultiGet) {
      return target()->Read(offset, bytes, options, result, scratch, debug);
    }

    const bool is_limited = policy_->scanned.Record(period_, bytes) > policy_->kernel_files_max;
    if (is_limited_.exchange(is_limited) != is_limited) {
      target()->Hint(is_limited ? kRandom : kNormal);
    }

    IOStatus status = target()->Read(offset, bytes, options, result, scratch, debug);
    if (is_limited) ReadAhead(offset, offset + bytes, options, debug);
    return status;
  }

 private:
  // Keeps one to two steps ahead of a reader. It needs no state, so concurrent scans do not disturb each other.
  void ReadAhead(uint64_t start, uint64_t end, const IOOptions& options, IODebugContext* debug) const {
    const uint64_t step = policy_->step_bytes;
    const uint64_t from = std::max(end, (start / step + 2) * step);
    const uint64_t to = (end / step + 2) * step;
    // A later read reports any error.
    if (from < to) target()->Prefetch(from, to - from, options, debug).PermitUncheckedError();
  }

  const std::shared_ptr<Policy> policy_;
  // Guarded by the mutex of `ScannedFiles`.
  mutable uint64_t period_ = 0;
  mutable std::atomic<bool> is_limited_ = false;
};

class ReadaheadFileSystem : public FileSystemWrapper {
 public:
  explicit ReadaheadFileSystem(std::shared_ptr<Policy> policy)
      : FileSystemWrapper(FileSystem::Default()), policy_(std::move(policy)) {}

  const char* Name() const override { return "ReadaheadFileSystem"; }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                               std::unique_ptr<FSRandomAccessFile>* file, IODebugContext* debug) override {
    IOStatus status = FileSystemWrapper::NewRandomAccessFile(path, options, file, debug);
    if (status.ok() && path.ends_with(".blob")) {
      *file = std::make_unique<BlobFile>(std::move(*file), policy_);
    }
    return status;
  }

 private:
  const std::shared_ptr<Policy> policy_;
};

}  // namespace

extern "C" rocksdb_env_t* ringkv_readahead_env_create(uint64_t period_bytes, uint64_t kernel_files_max,
                                                      uint64_t step_bytes) {
  std::shared_ptr<Policy> policy(new Policy{ScannedFiles(period_bytes), kernel_files_max, step_bytes});
  std::unique_ptr<Env> env = NewCompositeEnv(std::make_shared<ReadaheadFileSystem>(std::move(policy)));
  return new rocksdb_env_t{env.release(), false};
}
