//! Gives what root has written in a directory to the directory's owner, as whom the broker runs.
//!
//! That user can change the directory meanwhile. So the walk goes by descriptors, and follows a link only to a directory
//! that is already the user's.

use std::ffi::CStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Uid};
use sq_cli::output::note;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

#[derive(Clone, Copy, Debug)]
struct Owner {
    user: u32,
    group: u32,
}

/// A directory that a command is about to write to.
#[derive(Debug)]
pub(super) struct Target {
    /// The directory, or the first that the command creates on the way to it.
    top: PathBuf,
    is_new: bool,
    /// That of the directory, or of its nearest parent. `None` unless root runs the command for another user.
    owner: Option<Owner>,
}

impl Target {
    pub(super) fn survey(dir: &Path) -> Self {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let missing = dir.ancestors().take_while(|path| !path.exists()).last();
        let found = dir.ancestors().find_map(|path| rustix::fs::stat(path).ok());
        let found = found.filter(|found| found.st_uid != 0 && rustix::process::geteuid().is_root());
        Self {
            top: missing.unwrap_or(&dir).to_owned(),
            is_new: missing.is_some(),
            owner: found.map(|found| Owner {
                user: found.st_uid,
                group: found.st_gid,
            }),
        }
    }

    /// The user who gets the files, unless that is the one who runs the command.
    pub(super) fn other_user(&self) -> Option<u32> {
        self.owner.map(|owner| owner.user)
    }

    /// Gives away a data directory's files that belong to root, also those that an interrupted command has left.
    pub(super) fn give_back(&self) {
        if let Some(owner) = self.owner {
            owner.take(&self.top, !self.is_new);
        }
    }

    /// Gives a cluster's folder in this bucket to the owner of its `data` directory, or else to the bucket's.
    pub(super) fn give_back_folder(&self, cluster_id: &str, data: &Self) {
        if let Some(owner) = data.owner.or(self.owner) {
            let folder = if self.is_new {
                self.top.clone()
            } else {
                self.top.join(cluster_id)
            };
            owner.take(&folder, false);
        }
    }
}

/// A data directory is often a mount point or a home directory, whose other files are not the broker's.
pub(super) fn is_brokers(dir: &OwnedFd, name: &CStr, kind: FileType) -> bool {
    // A partition gets its directory with its first record.
    let has_partition = || {
        let is_number = |name: &CStr| name.to_bytes().iter().all(u8::is_ascii_digit);
        let entries = rustix::fs::openat(dir, name, DIRECTORY, Mode::empty()).and_then(Dir::new);
        entries.is_ok_and(|entries| entries.flatten().any(|entry| is_number(entry.file_name())))
    };
    name.to_bytes().contains(&b'@') || kind == FileType::Directory && has_partition()
}

impl Owner {
    /// Only warns if that fails, because a root without the privilege may be the broker's user too.
    fn take(self, dir: &Path, is_data_dir: bool) {
        let flags = if is_data_dir {
            DIRECTORY
        } else {
            DIRECTORY | OFlags::NOFOLLOW
        };
        let opened = rustix::fs::open(dir, flags, Mode::empty()).map_err(io::Error::from);
        let taken = opened.and_then(|opened| {
            self.take_tree(&opened, is_data_dir)?;
            Ok(rustix::fs::fsync(opened)?)
        });
        if let Err(error) = taken {
            let (Self { user, group }, dir) = (self, dir.display());
            note(format_args!(
                "warning: cannot give {dir} to user {user}: {error}; a broker of that user needs `chown -R {user}:{group} {dir}`"
            ));
        }
    }

    fn take_tree(self, dir: &OwnedFd, is_data_dir: bool) -> io::Result<()> {
        self.take_open(dir)?;
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let found = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let open = |flags| rustix::fs::openat(dir, name, DIRECTORY | flags, Mode::empty());
            match FileType::from_raw_mode(found.st_mode) {
                kind if is_data_dir && !is_brokers(dir, name, kind) => {}
                FileType::Directory => self.take_tree(&open(OFlags::NOFOLLOW)?, false)?,
                FileType::Symlink if is_data_dir => {
                    if let Ok(linked) = open(OFlags::empty())
                        && rustix::fs::fstat(&linked)?.st_uid == self.user
                    {
                        self.take_tree(&linked, false)?;
                    }
                }
                FileType::RegularFile if found.st_uid == 0 => {
                    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                    self.take_open(&rustix::fs::openat(dir, name, flags, Mode::empty())?)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn take_open(self, file: &OwnedFd) -> io::Result<()> {
        let found = rustix::fs::fstat(file)?;
        // A file's other name may be anywhere.
        let is_only_here = found.st_nlink == 1 || FileType::from_raw_mode(found.st_mode).is_dir();
        if found.st_uid == 0 && is_only_here {
            let (user, group) = (Uid::from_raw(self.user), Gid::from_raw(self.group));
            rustix::fs::fchown(file, Some(user), Some(group))?;
        }
        Ok(())
    }
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the simulated disk has no owners"
)]
fn root_gives_its_files_to_the_owner_of_the_directory() {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, chown, symlink};

    let top = tempfile::tempdir().unwrap();
    let path = |name: &str| top.path().join(name);
    let own = rustix::process::geteuid().as_raw();
    // Another user keeps all files.
    let service = if own == 0 { 65534 } else { own };
    fs::create_dir(path("data")).unwrap();
    chown(path("data"), Some(service), None).unwrap();
    let [data, new, bucket] =
        ["data", "data/new/deep", "bucket"].map(|dir| Target::survey(&path(dir)));
    let given = [
        "data/@stamp",
        "data/@raft/a",
        "data/t/2/a",
        "data/new/deep/a",
        "bucket/id/owner",
    ];
    let kept = ["data/notes", "data/lost+found/a", "outside/0/a", "secret"];
    for file in given.iter().chain(&kept).map(|name| path(name)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    symlink(path("outside"), path("data/@link")).unwrap();
    symlink(path("outside"), path("data/@raft/link")).unwrap();
    fs::hard_link(path("secret"), path("data/@hard")).unwrap();
    data.give_back();
    new.give_back();
    bucket.give_back_folder("id", &data);
    for (names, user) in [
        (&given[..], service),
        (&["data/t", "data/new", "bucket"], service),
        (&kept, own),
    ] {
        for name in names {
            assert_eq!(fs::metadata(path(name)).unwrap().uid(), user, "{name}");
        }
    }
}
