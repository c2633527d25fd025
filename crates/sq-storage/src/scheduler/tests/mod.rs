mod files;
mod policy;
