mod cluster;
mod disk;
mod network;
mod recovery;
mod storage;
mod world;
