//! Writes the methods of a file system wrapper that only call the wrapped one.

/// `forward! { inner: rename, sync_dir }` implements those methods of [`FileSystem`](crate::FileSystem) or
/// [`FileHandle`](crate::FileHandle) through `self.inner`. They return its future, and so allocate none of their own.
#[doc(hidden)]
#[macro_export]
macro_rules! forward {
    ($inner:ident: $($method:ident),+) => { $($crate::forward!($inner.$method);)+ };
    ($i:ident.rename) => { $crate::forward!($i, rename<'a, 'b>(from: &'a std::path::Path, to: &'b std::path::Path) -> io ()); };
    ($i:ident.remove_file) => { $crate::forward!($i, remove_file(path) -> ()); };
    ($i:ident.remove_dir) => { $crate::forward!($i, remove_dir(path) -> ()); };
    ($i:ident.create_dir_all) => { $crate::forward!($i, create_dir_all(path) -> ()); };
    ($i:ident.restrict_dir) => { $crate::forward!($i, restrict_dir(path) -> ()); };
    ($i:ident.sync_dir) => { $crate::forward!($i, sync_dir(path) -> ()); };
    ($i:ident.list_dir) => { $crate::forward!($i, list_dir(path) -> Vec<$crate::DirEntry>); };
    ($i:ident.lock) => { $crate::forward!($i, lock(path) -> Box<dyn $crate::FileLock>); };
    ($i:ident.path_info) => { $crate::forward!($i, path_info(path) -> $crate::PathInfo); };
    ($i:ident.disk_space) => { $crate::forward!($i, disk_space(path) -> Option<(u64, u64)>); };
    ($i:ident.create_new) => { $crate::forward!($i, create_new(path) -> Box<dyn $crate::FileHandle>); };
    ($i:ident.write_at) => { $crate::forward!($i, write_at<'a>(at: u64, data: &'a [bytes::Bytes]) -> io ()); };
    ($i:ident.write_direct_at) => { $crate::forward!($i, write_direct_at<'a>(at: u64, data: &'a [bytes::Bytes]) -> io ()); };
    ($i:ident.write_and_sync_at) => {
        $crate::forward!($i, write_and_sync_at<'a>(at: u64, data: &'a [bytes::Bytes]) -> async Result<(), $crate::DurableWriteError>);
    };
    ($i:ident.expect_write_at) => { $crate::forward!($i, expect_write_at<>(at: u64, before: bytes::Bytes) -> async ()); };
    ($i:ident.prefetch) => { $crate::forward!($i, prefetch<>(range: std::ops::Range<u64>) -> async ()); };
    ($i:ident.sync_data) => { $crate::forward!($i, sync_data<>() -> io ()); };
    ($i:ident.sync_data_in_background) => { $crate::forward!($i, sync_data_in_background<>() -> io ()); };
    ($i:ident.sync_all) => { $crate::forward!($i, sync_all<>() -> io ()); };
    ($i:ident.allocate) => { $crate::forward!($i, allocate<>(at: u64, len: u64) -> io ()); };
    ($i:ident.zero_range) => { $crate::forward!($i, zero_range<>(at: u64, len: u64) -> io ()); };
    ($i:ident.set_len) => { $crate::forward!($i, set_len<>(len: u64) -> io ()); };
    ($i:ident.len) => { $crate::forward!($i, len<>() -> io u64); };
    ($i:ident.allocated_bytes) => { $crate::forward!($i, allocated_bytes<>() -> io Option<u64>); };
    ($i:ident.zeros_from) => { $crate::forward!($i, zeros_from<>() -> async Option<u64>); };
    ($i:ident.is_cached) => { $crate::forward!($i, fn is_cached(at: u64, len: usize) -> bool); };
    ($i:ident.is_journaled) => { $crate::forward!($i, fn is_journaled() -> bool); };
    ($i:ident.set_write_caching) => { $crate::forward!($i, fn set_write_caching()); };
    ($i:ident.as_any) => { $crate::forward!($i, fn as_any() -> Option<&dyn std::any::Any>); };
    ($i:ident.shared_memory) => { $crate::forward!($i, fn shared_memory() -> Option<&'static std::path::Path>); };
    ($i:ident.has_direct_reads) => { $crate::forward!($i, fn has_direct_reads() -> bool); };
    ($i:ident.disable_kernel_read_ahead) => { $crate::forward!($i, fn disable_kernel_read_ahead()); };
    ($i:ident.read_ahead) => {
        $crate::forward!($i, fn read_ahead(range: std::ops::Range<u64>, piece_len: usize) -> Option<Box<dyn $crate::ReadAhead>>);
    };

    ($i:ident, fn $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?) => {
        fn $name(&self, $($arg: $type),*) $(-> $out)? { self.$i.$name($($arg),*) }
    };
    ($i:ident, $name:ident(path) -> $out:ty) => { $crate::forward!($i, $name<'a>(path: &'a std::path::Path) -> io $out); };
    ($i:ident, $name:ident<$($life:lifetime),*> $args:tt -> io $out:ty) => {
        $crate::forward!($i, $name<$($life),*> $args -> async std::io::Result<$out>);
    };
    // The signature that `async_trait` gives a method.
    ($i:ident, $name:ident<$($life:lifetime),*>($($arg:ident: $type:ty),*) -> async $out:ty) => {
        fn $name<'s: 'f, $($life: 'f,)* 'f>(&'s self, $($arg: $type),*) -> std::pin::Pin<Box<dyn Future<Output = $out> + Send + 'f>> {
            self.$i.$name($($arg),*)
        }
    };
}
