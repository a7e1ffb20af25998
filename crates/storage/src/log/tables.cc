// Hooks into the table files of the Raft logs. tables.rs documents each function.

#include <atomic>
#include <cstring>
#include <memory>
#include <mutex>
#include <string>
#include <utility>

#include "rocksdb/db.h"
#include "rocksdb/listener.h"
#include "rocksdb/options.h"
#include "rocksdb/table_properties.h"

// As in RocksDB's db/c.cc.
struct rocksdb_t {
  rocksdb::DB* rep;
};
struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};
struct rocksdb_options_t {
  rocksdb::Options rep;
};

namespace {

using namespace rocksdb;

// As in keys.rs and tables.rs.
constexpr size_t kGroupBytes = 4;
constexpr size_t kKeyBytes = 12;
constexpr char kFamily[] = "log";
constexpr char kLastKeys[] = "ringkv.last-keys";

class LastKeys : public TablePropertiesCollector {
 public:
  Status AddUserKey(const Slice& key, const Slice&, EntryType type, SequenceNumber, uint64_t) override {
    if (type != kEntryPut || key.size() != kKeyBytes) return Status::OK();

    if (!keys_.empty() && key.starts_with(Slice(keys_.data() + keys_.size() - kKeyBytes, kGroupBytes))) {
      keys_.resize(keys_.size() - kKeyBytes);
    }
    keys_.append(key.data(), key.size());
    return Status::OK();
  }

  Status Finish(UserCollectedProperties* properties) override {
    properties->emplace(kLastKeys, keys_);
    return Status::OK();
  }

  UserCollectedProperties GetReadableProperties() const override { return {}; }
  const char* Name() const override { return kLastKeys; }

 private:
  std::string keys_;
};

class LastKeysFactory : public TablePropertiesCollectorFactory {
 public:
  explicit LastKeysFactory(bool enabled) : is_enabled(enabled) {}

  TablePropertiesCollector* CreateTablePropertiesCollector(Context) override {
    return is_enabled ? new LastKeys : nullptr;
  }

  static const char* kClassName() { return "LastKeysFactory"; }
  const char* Name() const override { return kClassName(); }

  std::atomic<bool> is_enabled;
};

// RocksDB reports a failed compaction twice on one thread, and only the first report names the inputs.
thread_local bool is_log_input_unreadable = false;

class UnreadableInputs : public EventListener {
 public:
  void OnCompactionCompleted(DB*, const CompactionJobInfo& job) override {
    is_log_input_unreadable = false;
    if (job.status.ok() || job.cf_name != kFamily) return;

    const std::string error = job.status.ToString();
    for (const std::string& input : job.input_files) {
      is_log_input_unreadable |= error.find(input) != std::string::npos;
    }

    std::lock_guard lock(mutex_);
    if (is_log_input_unreadable) error_ = error;
  }

  void OnBackgroundError(BackgroundErrorReason reason, Status* error) override {
    const bool is_harmless = std::exchange(is_log_input_unreadable, false);
    if (is_harmless && reason == BackgroundErrorReason::kCompaction) *error = Status::OK();
  }

  std::string TakeError() {
    std::lock_guard lock(mutex_);
    return std::exchange(error_, "");
  }

  static const char* kClassName() { return "UnreadableLogInputs"; }
  const char* Name() const override { return kClassName(); }

 private:
  std::mutex mutex_;
  std::string error_;
};

}  // namespace

extern "C" void ringkv_options_collect_last_keys(rocksdb_options_t* options, bool is_enabled) {
  options->rep.table_properties_collector_factories.push_back(std::make_shared<LastKeysFactory>(is_enabled));
}

extern "C" void ringkv_enable_last_keys(rocksdb_t* db, rocksdb_column_family_handle_t* family) {
  const Options options = db->rep->GetOptions(family->rep);
  for (const auto& factory : options.table_properties_collector_factories) {
    if (auto* last_keys = factory->CheckedCast<LastKeysFactory>()) last_keys->is_enabled = true;
  }
}

extern "C" void ringkv_options_survive_unreadable_logs(rocksdb_options_t* options) {
  options->rep.listeners.push_back(std::make_shared<UnreadableInputs>());
}

// The caller frees the text.
extern "C" char* ringkv_take_log_compaction_error(rocksdb_t* db) {
  const DBOptions options = db->rep->GetDBOptions();
  for (const auto& listener : options.listeners) {
    auto* inputs = listener->CheckedCast<UnreadableInputs>();
    const std::string error = inputs == nullptr ? "" : inputs->TakeError();
    if (!error.empty()) return strdup(error.c_str());
  }
  return nullptr;
}
