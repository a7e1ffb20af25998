// RocksDB's collector of tombstones, without the rows that tombstones.rs describes.

#include <memory>

#include "rocksdb/options.h"
#include "rocksdb/utilities/table_properties_collectors.h"

// As in RocksDB's db/c.cc.
struct rocksdb_options_t {
  rocksdb::Options rep;
};

namespace {

using namespace rocksdb;
using IsIgnored = bool (*)(const char* key, size_t size);

class Filtered : public TablePropertiesCollector {
 public:
  Filtered(TablePropertiesCollector* inner, IsIgnored is_ignored) : inner_(inner), is_ignored_(is_ignored) {}

  Status AddUserKey(const Slice& key, const Slice& value, EntryType type, SequenceNumber sequence,
                    uint64_t file_size) override {
    if (is_ignored_(key.data(), key.size())) return Status::OK();
    return inner_->AddUserKey(key, value, type, sequence, file_size);
  }

  Status Finish(UserCollectedProperties* properties) override { return inner_->Finish(properties); }
  UserCollectedProperties GetReadableProperties() const override { return inner_->GetReadableProperties(); }
  const char* Name() const override { return inner_->Name(); }
  bool NeedCompact() const override { return inner_->NeedCompact(); }

 private:
  const std::unique_ptr<TablePropertiesCollector> inner_;
  const IsIgnored is_ignored_;
};

// It keeps the name of its base class, which RocksDB's tools expect in the options file.
class Factory : public CompactOnDeletionCollectorFactory {
 public:
  Factory(size_t window, IsIgnored is_ignored)
      : CompactOnDeletionCollectorFactory(window, window / 2, 0.5, 0), is_ignored_(is_ignored) {}

  TablePropertiesCollector* CreateTablePropertiesCollector(Context context) override {
    auto* collector = CompactOnDeletionCollectorFactory::CreateTablePropertiesCollector(context);
    return context.level_at_creation == 0 ? new Filtered(collector, is_ignored_) : collector;
  }

 private:
  const IsIgnored is_ignored_;
};

}  // namespace

extern "C" void ringkv_options_compact_tombstones(rocksdb_options_t* options, size_t window, IsIgnored is_ignored) {
  options->rep.table_properties_collector_factories.push_back(std::make_shared<Factory>(window, is_ignored));
}
