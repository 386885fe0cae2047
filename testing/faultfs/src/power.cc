// Extends RocksDB's FaultInjectionTestFS to cut the power after a given number of changes. Unsynced file and directory
// changes are then lost, except optionally for the new files and a random prefix of each file's unsynced data. It can
// also run out of space.

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <string>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "util/random.h"
#include "utilities/fault_injection_fs.h"

using namespace ROCKSDB_NAMESPACE;

// Must match the definition in db/c.cc, because that file frees the struct.
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

namespace {

class PowerFs;

class PowerFile : public FSWritableFileOwnerWrapper {
 public:
  PowerFile(const std::string& name, std::unique_ptr<FSWritableFile>&& file, PowerFs* fs)
      : FSWritableFileOwnerWrapper(std::move(file)), name_(name), fs_(fs) {}
  using FSWritableFileOwnerWrapper::Append;
  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* dbg) override;
  IOStatus Append(const Slice& data, const IOOptions& options, const DataVerificationInfo& info, IODebugContext* dbg) override;
  IOStatus Sync(const IOOptions& options, IODebugContext* dbg) override;
  IOStatus Fsync(const IOOptions& options, IODebugContext* dbg) override;

 private:
  std::string name_;
  PowerFs* fs_;
};

class PowerDirectory : public FSDirectoryWrapper {
 public:
  PowerDirectory(std::unique_ptr<FSDirectory>&& dir, PowerFs* fs) : FSDirectoryWrapper(std::move(dir)), fs_(fs) {}
  IOStatus Fsync(const IOOptions& options, IODebugContext* dbg) override;
  IOStatus FsyncWithDirOptions(const IOOptions& options, IODebugContext* dbg, const DirFsyncOptions& dir) override;

 private:
  PowerFs* fs_;
};

class PowerFs : public FaultInjectionTestFS {
 public:
  explicit PowerFs(const std::shared_ptr<FileSystem>& base) : FaultInjectionTestFS(base) { SetInjectUnsyncedDataLoss(true); }

  void Change() {
    if (changes_.fetch_add(1) >= stop_after_.load()) SetFilesystemActive(false, IOStatus::IOError("the power is gone"));
  }

  // Whether this write finds the disk full.
  bool RefusesWrite(const IOOptions& options) {
    if (changes_.load() >= fill_after_.load()) full_ = true;
    if (options.io_activity == Env::IOActivity::kCompaction && fill_in_compaction_.load()) full_ = true;
    return full_.load();
  }

  IOStatus GetFreeSpace(const std::string&, const IOOptions&, uint64_t* free_bytes, IODebugContext*) override {
    *free_bytes = full_.load() ? 0 : uint64_t{1} << 40;
    return IOStatus::OK();
  }

  IOStatus NewWritableFile(const std::string& name, const FileOptions& options, std::unique_ptr<FSWritableFile>* result,
                           IODebugContext* dbg) override {
    Change();
    IOStatus status = FaultInjectionTestFS::NewWritableFile(name, options, result, dbg);
    if (status.ok()) {
      Synced(name);
      result->reset(new PowerFile(name, std::move(*result), this));
    }
    return status;
  }

  IOStatus NewDirectory(const std::string& name, const IOOptions& options, std::unique_ptr<FSDirectory>* result,
                        IODebugContext* dbg) override {
    IOStatus status = FaultInjectionTestFS::NewDirectory(name, options, result, dbg);
    if (status.ok()) result->reset(new PowerDirectory(std::move(*result), this));
    return status;
  }

  IOStatus RenameFile(const std::string& from, const std::string& to, const IOOptions& options, IODebugContext* dbg) override {
    Change();
    return FaultInjectionTestFS::RenameFile(from, to, options, dbg);
  }

  IOStatus DeleteFile(const std::string& name, const IOOptions& options, IODebugContext* dbg) override {
    Change();
    // Restoring power deletes unsynced files, which may already have been removed with their directory.
    if (returning_ && target()->FileExists(name, options, dbg).IsNotFound()) return IOStatus::OK();
    return FaultInjectionTestFS::DeleteFile(name, options, dbg);
  }

  // Keeps a copy of unsynced bytes, because the base class drops all of them.
  void Written(const std::string& name, const Slice& data) {
    std::lock_guard<std::mutex> lock(mutex_);
    unsynced_[name].append(data.data(), data.size());
  }

  void Synced(const std::string& name) {
    std::lock_guard<std::mutex> lock(mutex_);
    unsynced_.erase(name);
  }

  // Appends none, all or a random prefix of the unsynced data to each existing file. Renamed files lose all of it.
  // A random prefix alone would hardly ever end at a record boundary, where RocksDB cannot notice the loss.
  IOStatus KeepSome(Random& random) {
    std::lock_guard<std::mutex> lock(mutex_);
    IOStatus status;
    for (const auto& [name, data] : unsynced_) {
      const size_t lengths[] = {0, data.size(), random.Uniform(static_cast<int>(data.size()) + 1)};
      Slice kept(data.data(), lengths[random.Uniform(3)]);
      if (kept.empty() || !target()->FileExists(name, IOOptions(), nullptr).ok()) continue;
      std::unique_ptr<FSWritableFile> file;
      status = target()->ReopenWritableFile(name, FileOptions(), &file, nullptr);
      if (status.ok()) status = file->Append(kept, IOOptions(), nullptr);
      if (status.ok()) status = file->Close(IOOptions(), nullptr);
      if (!status.ok()) break;
    }
    return status;
  }

  std::atomic<uint64_t> changes_{0};
  std::atomic<uint64_t> stop_after_{UINT64_MAX};
  std::atomic<uint64_t> fill_after_{UINT64_MAX};
  std::atomic<bool> fill_in_compaction_{false};
  std::atomic<bool> full_{false};
  bool returning_ = false;
  std::mutex mutex_;
  std::map<std::string, std::string> unsynced_;
};

// The status that RocksDB's own file system returns for ENOSPC.
IOStatus NoSpace(const std::string& name) {
  IOStatus status = IOStatus::NoSpace("While appending to file: " + name, "No space left on device");
  status.SetRetryable(true);
  return status;
}

// Part of the write that the power loss interrupts may survive too.
IOStatus PowerFile::Append(const Slice& data, const IOOptions& options, IODebugContext* dbg) {
  if (fs_->RefusesWrite(options)) return NoSpace(name_);
  if (fs_->IsFilesystemActive()) fs_->Written(name_, data);
  fs_->Change();
  return FSWritableFileOwnerWrapper::Append(data, options, dbg);
}

IOStatus PowerFile::Append(const Slice& data, const IOOptions& options, const DataVerificationInfo& info, IODebugContext* dbg) {
  if (fs_->RefusesWrite(options)) return NoSpace(name_);
  if (fs_->IsFilesystemActive()) fs_->Written(name_, data);
  fs_->Change();
  return FSWritableFileOwnerWrapper::Append(data, options, info, dbg);
}

IOStatus PowerFile::Sync(const IOOptions& options, IODebugContext* dbg) {
  fs_->Change();
  IOStatus status = FSWritableFileOwnerWrapper::Sync(options, dbg);
  if (status.ok()) fs_->Synced(name_);
  return status;
}

IOStatus PowerFile::Fsync(const IOOptions& options, IODebugContext* dbg) {
  fs_->Change();
  IOStatus status = FSWritableFileOwnerWrapper::Fsync(options, dbg);
  if (status.ok()) fs_->Synced(name_);
  return status;
}

IOStatus PowerDirectory::Fsync(const IOOptions& options, IODebugContext* dbg) {
  fs_->Change();
  return FSDirectoryWrapper::Fsync(options, dbg);
}

IOStatus PowerDirectory::FsyncWithDirOptions(const IOOptions& options, IODebugContext* dbg, const DirFsyncOptions& dir) {
  fs_->Change();
  return FSDirectoryWrapper::FsyncWithDirOptions(options, dbg, dir);
}

}  // namespace

struct longboat_power {
  std::shared_ptr<PowerFs> fs;
};

extern "C" {

longboat_power* longboat_power_new() { return new longboat_power{std::make_shared<PowerFs>(FileSystem::Default())}; }

void longboat_power_free(longboat_power* power) { delete power; }

rocksdb_env_t* longboat_power_env(longboat_power* power) { return new rocksdb_env_t{NewCompositeEnv(power->fs).release(), false}; }

uint64_t longboat_power_changes(const longboat_power* power) { return power->fs->changes_.load(); }

void longboat_power_stop_after(longboat_power* power, uint64_t changes) { power->fs->stop_after_.store(changes); }

void longboat_power_off(longboat_power* power) { power->fs->SetFilesystemActive(false, IOStatus::IOError("the power is gone")); }

bool longboat_power_is_off(const longboat_power* power) { return !power->fs->IsFilesystemActive(); }

void longboat_power_fill_after(longboat_power* power, uint64_t changes) { power->fs->fill_after_ = changes; }

void longboat_power_fill_in_compaction(longboat_power* power) { power->fs->fill_in_compaction_ = true; }

bool longboat_power_is_full(const longboat_power* power) { return power->fs->full_.load(); }

void longboat_power_make_room(longboat_power* power) {
  power->fs->fill_after_ = UINT64_MAX;
  power->fs->fill_in_compaction_ = false;
  power->fs->full_ = false;
}

// With a seed of 0, all unsynced data is lost. Otherwise each file loses a random part of its unsynced data. Every file
// must be closed.
bool longboat_power_restore(longboat_power* power, uint32_t seed) {
  PowerFs& fs = *power->fs;
  fs.stop_after_.store(UINT64_MAX);
  IOStatus dropped = fs.DropUnsyncedFileData();
  fs.SetFilesystemActive(true);
  fs.returning_ = true;
  // Scramble the seed, because the generator's first numbers are multiples of a small seed.
  Random random(seed * 2654435761u);
  bool keeps_new_files = seed != 0 && random.OneIn(2);
  IOStatus removed = keeps_new_files ? IOStatus::OK() : fs.DeleteFilesCreatedAfterLastDirSync(IOOptions(), nullptr);
  fs.returning_ = false;
  IOStatus kept = seed == 0 ? IOStatus::OK() : fs.KeepSome(random);
  fs.unsynced_.clear();
  fs.ResetState();
  return dropped.ok() && removed.ok() && kept.ok();
}

}  // extern "C"
