mod cluster;
mod storage;
mod world;
