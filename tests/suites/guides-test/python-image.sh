# Stands in for the image python:3.13-slim, for hosts that reach neither Docker Hub nor PyPI. Sourced, never run.
# shellcheck shell=bash

# Sets PYTHON_IMAGE to an archive of Debian's Python with the tutorial's packages. Nothing is installed on this machine.
need_python_image() {
  PYTHON_IMAGE=$CACHE/stack-test/python-$(cksum <"${BASH_SOURCE[0]}" | cut -d' ' -f1).tar
  [ ! -e "$PYTHON_IMAGE" ] || return 0

  local debs=$WORK/python-debs root=$WORK/python-root deb directory
  step "Making the Python image from Debian packages"
  mkdir -p "$debs/partial" "$root"/{etc,tmp}
  for directory in bin lib lib64 sbin; do
    mkdir -p "$root/usr/$directory"
    ln -s "usr/$directory" "$root/$directory"
  done

  # With an empty status, apt also downloads the dependencies that this machine has.
  apt-get update -qq
  apt-get install -y -qq --download-only --no-install-recommends -o Dir::State::status=/dev/null \
    -o Dir::Cache::archives="$debs" -o APT::Sandbox::User=root dash gunicorn python3-flask python3-psycopg2 >/dev/null
  for deb in "$debs"/*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$root"; done
  rm -rf "$root"/usr/share/{doc,locale,man}

  printf '%s\n' '#!/bin/sh' 'exec python3 -c "import flask, gunicorn, psycopg2"' >"$root/usr/bin/pip"
  chmod 755 "$root/usr/bin/pip"
  printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:99:99::/:/bin/sh >"$root/etc/passwd"
  chmod 1777 "$root/tmp"
  tar -C "$root" --numeric-owner -cf "$PYTHON_IMAGE.new" . && mv "$PYTHON_IMAGE.new" "$PYTHON_IMAGE"
}
