// What the C API hides: the WAL file numbers in the records of the manifest.

#include "db/version_edit.h"

// As `RawEdit` in flushed.rs.
struct ringkv_edit_t {
  uint64_t first_log, first_log_of_all;
  uint32_t family;
  bool adds_named_family;
};

extern "C" bool ringkv_decode_edit(const char* record, size_t record_bytes, const char* name, size_t name_bytes,
                                   ringkv_edit_t* decoded) {
  rocksdb::VersionEdit edit;
  if (!edit.DecodeFrom(rocksdb::Slice(record, record_bytes)).ok()) return false;
  decoded->first_log = edit.HasLogNumber() ? edit.GetLogNumber() : 0;
  decoded->first_log_of_all = edit.HasMinLogNumberToKeep() ? edit.GetMinLogNumberToKeep() : 0;
  decoded->family = edit.GetColumnFamily();
  decoded->adds_named_family = edit.IsColumnFamilyAdd() && edit.GetColumnFamilyName() == std::string(name, name_bytes);
  return true;
}
