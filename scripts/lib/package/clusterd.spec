# scripts/package puts the files into the build root. rpmbuild finds the libraries that they need.

# The executable is already stripped, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: clusterd
Version: %{clusterd_version}
Release: 1
Summary: Kubernetes in one executable
License: Apache-2.0
Requires: util-linux
Recommends: (moby-engine or docker-ce), dbus, ca-certificates, restic, git-core
Suggests: nftables, nfs-utils, bash-completion

%description
clusterd is a Kubernetes control plane, node and client for Docker Engine.

Installing the package starts nothing. Run "clusterd install server" or
"clusterd install agent" to set up the service.

Built from commit %{clusterd_commit}.

# The Debian scripts do the work, and take the action as their argument.
%post
set -- configure
%include %{debian_scripts}/postinst

%preun
# The argument is the number of versions that remain, so an upgrade has 1.
[ "$1" = 0 ] || exit 0
set -- remove
%include %{debian_scripts}/prerm

%files
%defattr(-,root,root,-)
/usr/bin/clusterd
/usr/share/bash-completion/completions/clusterd
/usr/share/fish/vendor_completions.d/clusterd.fish
/usr/share/zsh/site-functions/_clusterd
%doc /usr/share/doc/clusterd
%license /usr/share/licenses/clusterd
