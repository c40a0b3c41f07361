// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// packages makes the Debian and the RPM package as tools/packaging/nfpm.yaml says.
func (r *release) packages(ctx context.Context, base, arch, binary string, notices []byte) error {
	libraries := filepath.Join(r.work, "LICENSES-OF-LIBRARIES.txt")
	if err := os.WriteFile(libraries, notices, 0o644); err != nil {
		return err
	}
	for _, kind := range []string{"deb", "rpm"} {
		nfpm := exec.CommandContext(ctx, r.nfpm, "package", "--config", "tools/packaging/nfpm.yaml", "--packager", kind, "--target", base+"."+kind)
		nfpm.Env = append(os.Environ(),
			"PACKAGE_ARCH="+arch, "PACKAGE_VERSION="+r.packageVersion(), "PACKAGE_BINARY="+binary, "PACKAGE_LIBRARIES="+libraries,
			fmt.Sprintf("SOURCE_DATE_EPOCH=%d", r.date.Unix()))
		if said, err := nfpm.CombinedOutput(); err != nil {
			return fmt.Errorf("nfpm makes the %s: %w\n%s", kind, err, said)
		}
	}
	return nil
}

// packageVersion has the commit's time before its digits, so that apt and dnf
// take the later of two builds for the newer.
func (r *release) packageVersion() string {
	number, commit, ok := strings.Cut(r.version, "+")
	if !ok {
		return number
	}
	return number + "+" + r.date.Format("20060102150405") + "." + commit
}
