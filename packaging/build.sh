#!/usr/bin/env bash
# Builds what people install, into target/packages: a Debian package, an archive with the same static binary for any Linux,
# the list of its parts (CycloneDX), and SHA-256 checksums.
# Usage: packaging/build.sh [--arch amd64|arm64] [--binary PATH] [--revision N] [--out DIR]
#   --arch      the processor; by default this machine's
#   --binary    package this binary, and compile nothing
#   --revision  the package's revision, for a second package of one release
# docs/INSTALL.md lists the tools that it needs.
set -euo pipefail
cd "$(dirname "$0")/.."

arch=$(uname -m) binary='' revision=1 out=target/packages
while [ $# -gt 0 ]; do
  case "$1=${2:-}" in
    --arch=?*) arch=$2 ;;
    --binary=?*) binary=$2 ;;
    --revision=?*) revision=$2 ;;
    --out=?*) out=$2 ;;
    *) sed -n 's/^# Usage: /usage: /p' "$0" >&2; exit 2 ;;
  esac
  shift 2
done
case $arch in
  amd64 | x86_64) arch=amd64 cpu=x86_64 ;;
  arm64 | aarch64) arch=arm64 cpu=aarch64 ;;
  *) echo "no packages for $arch: there are amd64 and arm64" >&2; exit 2 ;;
esac
target=$cpu-unknown-linux-musl

strip=strip emulator=() needed=()
[ -n "$binary" ] || needed+=("$cpu-linux-musl-gcc")
if [ "$cpu" != "$(uname -m)" ]; then
  # The binary writes its own man pages and completions, so it has to run here.
  strip=$cpu-linux-gnu-strip emulator=("qemu-$cpu-static")
  needed+=("$strip" "${emulator[@]}")
  export "CC_${target//-/_}=$cpu-linux-musl-gcc" "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_MUSL_LINKER=$cpu-linux-gnu-gcc"
fi
for program in "${needed[@]}"; do
  command -v "$program" >/dev/null || { echo "$program is missing: see docs/INSTALL.md" >&2; exit 1; }
done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

if [ -z "$binary" ]; then
  rustup target add "$target"
  CARGO_PROFILE_DIST_DEBUG=false cargo build --profile dist --locked --bin forebay --target "$target"
  binary=${CARGO_TARGET_DIR:-target}/$target/dist/forebay
fi
# Names of functions stay, for backtraces; line tables would be four fifths of the package. Cargo's own `strip` setting
# has no effect here, because the profile has settings for the package.
"$strip" --strip-debug -o "$work/forebay" "$binary"
forebay() { "${emulator[@]}" "$work/forebay" "$@"; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
# Files have the time of the commit, so that two builds of one commit are equal.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
pack() { # archive folder names...
  tar --create --gzip --file "$1" --directory "$2" --sort=name --format=gnu --mtime="@$SOURCE_DATE_EPOCH" \
    --owner=0 --group=0 --numeric-owner "${@:3}"
}

# etcd's programs, each of which the binary is when it is called by that name, and our commands that have their man pages.
programs=(etcd:server etcdctl:ctl etcdutl:utl etcd-dump-db:utl etcd-dump-logs:utl)

echo "== the list of parts, and their licences"
mkdir -p "$out"
packaging/parts.py "$target" "$out/forebay-$version-$arch.cdx.json" "$work/THIRD-PARTY-NOTICES"

echo "== the Debian package"
root=$work/root share=$work/root/usr/share
install -D "$work/forebay" "$root/usr/bin/forebay"
mkdir -p "$share"/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d,doc/forebay/examples}
forebay man --dir "$share/man/man1" >"$work/pages"
for program in "${programs[@]}"; do
  ln -s forebay "$root/usr/bin/${program%:*}"
  ln -s "forebay-${program#*:}.1.gz" "$share/man/man1/${program%:*}.1.gz"
done
find "$share/man" -type f -exec gzip -9n {} +
for name in forebay etcdctl etcdutl; do
  complete=(completion)
  [ "$name" = forebay ] || complete=("${name#etcd}" completion)
  forebay "${complete[@]}" bash >"$share/bash-completion/completions/$name"
  forebay "${complete[@]}" zsh >"$share/zsh/vendor-completions/_$name"
  forebay "${complete[@]}" fish >"$share/fish/vendor_completions.d/$name.fish"
done
forebay policy default --for kubernetes >"$share/doc/forebay/examples/policy.yaml"
install -m 644 LICENSE "$share/doc/forebay/copyright"
install -m 644 "$work/THIRD-PARTY-NOTICES" "$share/doc/forebay/"
install -m 644 "$out/forebay-$version-$arch.cdx.json" "$share/doc/forebay/parts.cdx.json"
# Where systemd looks on every release of Debian and Ubuntu, and where etcd-server has its unit.
install -D -m 644 -t "$root/lib/systemd/system" packaging/systemd/*.service
install -D -m 644 packaging/systemd/forebay.sysusers.conf "$root/usr/lib/sysusers.d/forebay.conf"
# For policies and keys. It belongs to root, so that a gateway cannot change them.
install -d "$root/etc/forebay"

control=$work/control
mkdir "$control"
sed -e "s/@VERSION@/$version-$revision/; s/@ARCH@/$arch/; s/@SIZE@/$(du -sk "$root" | cut -f 1)/" \
  packaging/debian/control >"$control/control"
install -t "$control" packaging/debian/{preinst,postinst,prerm,postrm}
(cd "$root" && find . -type f -printf '%P\0' | sort -z | xargs -0 md5sum) >"$control/md5sums"
echo 2.0 >"$work/debian-binary"
pack "$work/control.tar.gz" "$control" .
pack "$work/data.tar.gz" "$root" .
deb=forebay_$version-${revision}_$arch.deb
rm -f "$out/$deb"
(cd "$work" && ar rcD package debian-binary control.tar.gz data.tar.gz)
install -m 644 "$work/package" "$out/$deb"

echo "== the archive"
name=forebay-$version-linux-$arch
mkdir "$work/$name"
mv "$root/usr/bin/forebay" "$work/$name/"
# Hard links still work after they are moved elsewhere. tar can extract one only together with its file, so etcd is a copy.
cp "$work/$name/forebay" "$work/$name/etcd"
for program in "${programs[@]:1}"; do
  ln "$work/$name/etcd" "$work/$name/${program%:*}"
done
mv "$share" "$work/$name/share"
mv "$root/lib/systemd/system" "$work/$name/share/systemd"
mv "$root/usr/lib/sysusers.d" "$work/$name/share/"
install -m 644 LICENSE "$work/THIRD-PARTY-NOTICES" "$work/$name/"
pack "$out/$name.tar.gz" "$work" "$name"

cd "$out"
sha256sum -- forebay* >SHA256SUMS
du -h -- *
