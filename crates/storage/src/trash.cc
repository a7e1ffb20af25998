// The C API cannot set the size of the steps in which RocksDB deletes a file.

#include <memory>
#include <string>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/sst_file_manager.h"

// As in RocksDB's db/c.cc.
struct rocksdb_sst_file_manager_t {
  std::shared_ptr<rocksdb::SstFileManager> rep;
};

namespace {

using namespace rocksdb;

// Makes the renaming of a WAL file durable before the file is truncated. Back under its old name after a power
// failure, a shortened file would look corrupt.
class TrashFileSystem : public FileSystemWrapper {
 public:
  TrashFileSystem() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "TrashFileSystem"; }

  // If this fails, RocksDB deletes the file in one step.
  IOStatus ReopenWritableFile(const std::string& path, const FileOptions& options,
                              std::unique_ptr<FSWritableFile>* file, IODebugContext* debug) override {
    if (path.ends_with(".log.trash") && path != synced_) {
      std::unique_ptr<FSDirectory> directory;
      IOStatus status = NewDirectory(path.substr(0, path.rfind('/')), IOOptions(), &directory, debug);
      if (status.ok()) status = directory->Fsync(IOOptions(), debug);
      if (!status.ok()) return status;
      synced_ = path;
    }
    return FileSystemWrapper::ReopenWritableFile(path, options, file, debug);
  }

  // When a compaction closes a blob file, RocksDB 11.8 reports the path of the last table file instead. If that file
  // was empty, it is deleted by then, and an error would stop the store. The size is used only for statistics.
  IOStatus GetFileSize(const std::string& path, const IOOptions& options, uint64_t* bytes,
                       IODebugContext* debug) override {
    IOStatus status = FileSystemWrapper::GetFileSize(path, options, bytes, debug);
    if (!status.IsPathNotFound() || !path.ends_with(".sst")) return status;

    *bytes = 0;
    return IOStatus::OK();
  }

 private:
  // Only the deleting thread reopens files.
  std::string synced_;
};

}  // namespace

extern "C" rocksdb_sst_file_manager_t* ringkv_sst_file_manager_create(int64_t bytes_per_second, double trash_ratio_max,
                                                                      uint64_t step_bytes) {
  std::shared_ptr<FileSystem> files = std::make_shared<TrashFileSystem>();
  auto* manager = new rocksdb_sst_file_manager_t;
  manager->rep.reset(NewSstFileManager(Env::Default(), files, std::shared_ptr<Logger>(), "", bytes_per_second, false,
                                       nullptr, trash_ratio_max, step_bytes));
  return manager;
}
