// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
)

var emptyDependencies = regexp.MustCompile(`(?m)^dependencies = \[\].*$`)

// writeRegistryPack writes the node pack for the Comfy Registry, unless the release has no wheels. The pack depends on
// the wheel's exact version. The markers let it install on a system without a wheel, where its tab gives the next step.
// The Registry reads pyproject.toml, but ComfyUI-Manager installs only requirements.txt.
func (r *release) writeRegistryPack() error {
	if r.wheel.name == "" {
		return nil
	}
	files, err := nodePack("distorch/")
	if err != nil {
		return err
	}
	i := slices.IndexFunc(files, func(f file) bool { return f.name == "distorch/pyproject.toml" })
	if i < 0 || !emptyDependencies.Match(files[i].content) {
		return errors.New("comfyui/pyproject.toml lacks the line `dependencies = []`; restore it, because the wheel is inserted there")
	}
	var requirements, dependencies []byte
	for _, p := range wheelPlatforms {
		line := fmt.Sprintf("%s==%s; sys_platform == '%s' and platform_machine == '%s'", r.wheel.name, r.wheel.version, p.sysPlatform, p.machine)
		requirements = fmt.Appendln(requirements, line)
		dependencies = fmt.Appendf(dependencies, "    %q,\n", line)
	}
	files[i].content = emptyDependencies.ReplaceAllLiteral(files[i].content, fmt.Appendf(nil, "dependencies = [\n%s]", dependencies))
	files = append(files, file{"distorch/requirements.txt", requirements, false})
	return r.write(filepath.Join(r.out, "distorch-comfyui-registry.zip"), zipped, files)
}
