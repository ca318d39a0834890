# shellcheck shell=bash
# The compilers, and the builds.

need_rust() {
  export PATH=$HOME/.cargo/bin:$PATH
  local wanted have
  wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
  command -v cargo >/dev/null ||
    die "there is no Rust toolchain. Install rustup (see rustup.rs; Debian 13: apt-get install rustup), then: rustup toolchain install stable"
  have=$(rustc --version | sed -n 's/^rustc \([0-9.]*\).*/\1/p')
  [ "$(printf '%s\n%s\n' "$wanted" "$have" | sort -V | head -n 1)" = "$wanted" ] ||
    die "Rust $have is too old, $wanted or newer is needed: rustup update stable (a Rust from Debian's packages can't be updated that way: remove it with apt-get remove rustc cargo and install rustup)"
}

# Cargo takes what another checkout has built for this one's if that is newer than the sources here. So files that are the same
# as there get the times they have there, and all others are new; so are those that have the path of their checkout compiled in.
own_results() {
  local builder=$CARGO_TARGET_DIR/checkout other file
  other=$(cat "$builder" 2>/dev/null) || true
  [ "$other" = "$PWD" ] && return
  find . \( -name target -o -name .git \) -prune -o -type f -print0 | while IFS= read -r -d '' file; do
    if [ -n "$other" ] && cmp -s "$file" "$other/$file" && ! grep -q CARGO_MANIFEST_DIR "$file"; then
      touch -r "$other/$file" "$file"
    else
      touch "$file"
    fi
  done
  mkdir -p "$CARGO_TARGET_DIR"
  echo "$PWD" >"$builder"
}

source_of() { # directory of a dependency's sources, as cargo has them
  dirname "$(cargo metadata --locked --format-version 1 |
    grep -o '"manifest_path":"[^"]*/'"$1"'-[0-9][^"]*/Cargo.toml"' | head -n 1 | cut -d'"' -f4)"
}

# RocksDB as a library of its own, kept beside the build results: many of its sources to a compilation, which takes a
# sixth of the time that the crate's build script needs for one at a time. Cargo is told of it by the crate's own
# variables; without them it compiles RocksDB itself.
need_rocksdb() {
  local sources lz4 dir work flags
  sources=$(source_of librocksdb-sys) lz4=$(source_of lz4-sys)
  dir=$cache/$(basename "$sources")
  export ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1
  [ -e "$dir/librocksdb.a" ] && return
  say "compiling RocksDB (once; a few minutes on two cores)"
  flags=(-std=c++20 -O2 -fPIC -w -include cstdint -DNDEBUG -DLZ4 -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -I"$sources/rocksdb" -I"$sources/rocksdb/include" -I"$sources" -I"$lz4/liblz4/lib")
  mkdir -p "$dir"
  work=$(mktemp -d "$cache/rocksdb.XXXXXX")
  trap 'rm -rf '"$work"'' EXIT
  grep -v '^util/build_version.cc$' "$sources/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' >"$work/all"
  split -n l/12 -d --additional-suffix=.cc "$work/all" "$work/part-"
  cp "$sources/build_version.cc" "$work"
  (cd "$work" && printf '%s\n' *.cc | xargs -P "$(nproc)" -I{} clang++ "${flags[@]}" -c {} && ar crs librocksdb.a ./*.o) ||
    die "RocksDB did not compile"
  mv "$work/librocksdb.a" "$dir/"
  rm -rf "$work"
  trap - EXIT
}

need_compilers() {
  need_rust
  own_results
  need_packages cc:gcc g++:g++ make:make '/usr/lib/llvm-*/lib/libclang*.so*:libclang-dev' clang:clang
}

need_build() {
  need_compilers
  need_rocksdb
}

# `-p brickyard-features` gives dependencies the features of the whole workspace, so that each is compiled only once.
# With --examples, of which there are none, cargo also counts the features that tests ask for.
build() {
  need_build
  say "building"
  cargo build --locked -p brickyard -p brickyard-features --bins --examples
  build_drmaa
}

# libdrmaa.so, beside the program. It has no dependencies.
build_drmaa() { cargo build --locked -p brickyard-drmaa; }

# Benchmarks measure the release build, because the development profile leaves the scheduler and the commands unoptimised.
build_release() { # [ARGS for cargo build]
  need_build
  say "building the release"
  cargo build --locked --release -p brickyard -p brickyard-benches --bin brickyard "$@"
  binary=$CARGO_TARGET_DIR/release/brickyard
  export BRICKYARD_BIN=$binary
}

# The program of the last release, built from git unless BRICKYARD_RELEASED_BIN names it. Optimising it would triple the build.
need_released() {
  local commit=d0a5ca16 work
  [ -z "${BRICKYARD_RELEASED_BIN:-}" ] || return 0
  export BRICKYARD_RELEASED_BIN=$tools/released/$commit/brickyard
  [ -x "$BRICKYARD_RELEASED_BIN" ] && return
  git cat-file -e "$commit^{commit}" 2>/dev/null ||
    die "this clone lacks the last release ($commit): run 'git fetch --unshallow', or set BRICKYARD_RELEASED_BIN to its program"
  say "building the last release (once; about five minutes on two cores)"
  work=$cache/released
  rm -rf "$work"
  mkdir -p "$work"
  git archive "$commit" | tar -x -C "$work"
  sed -i 's/= "deny"$/= "warn"/' "$work/Cargo.toml" # A later compiler has more lints.
  (cd "$work" && CARGO_TARGET_DIR=$work/target CARGO_PROFILE_DEV_OPT_LEVEL=0 cargo build --locked --bin brickyard) ||
    die "the last release did not build"
  install -D "$work/target/debug/brickyard" "$BRICKYARD_RELEASED_BIN"
  rm -rf "$work"
}
