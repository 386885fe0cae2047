//! The operations of a whole cluster, one module for each feature.

mod backup;
mod by_hand;
mod catalog;
mod controller;
mod fences;
mod foreign;
mod founding;
mod histories;
mod identity;
mod links;
mod missing_files;
mod older_directories;
mod operations;
mod recovery;
mod regrowth;
mod relatives;
mod repair;
mod replacement;
mod restore;
mod second_faults;
mod shards;
mod timelines;
mod twin_backups;
mod verify;
mod view;
mod wrong_directories;
