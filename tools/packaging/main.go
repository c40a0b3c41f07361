// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command packaging makes the files of a release: an archive for each system,
// Debian and RPM packages and the container image for Linux, the Helm chart, the node
// pack for ComfyUI with and without each program, the scripts that install them, and the checksums of all.
// With -wheel-name, it adds a wheel of each program and the pack for the Comfy Registry.
//
// `make dist` and `make image` run it in the repository's root. It imports the standard library
// alone. The same commit gives the same bytes, whoever runs it: files are dated
// by the commit, sorted and owned by nobody. The image's NVML build also depends on the C compiler.
//
//	packaging -nfpm FILE -imager FILE [-version V] [-time UNIX] [-ldflags FLAGS] [-registry R] [-download-url URL] [-wheel-name NAME] [-nvml-cc CC] [-containers] [-out DIR] OS/ARCH...
//	packaging -program FILE -version V [-time UNIX] [-wheel-name NAME] [-out DIR]
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := run(ctx, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "packaging:", err)
		stop()
		os.Exit(1)
	}
}

// release is what all its files have in common.
type release struct {
	version     string // as the program says it
	date        time.Time
	ldflags     string
	nfpm        string // the program that makes packages
	imager      string // that which makes the container image
	registry    string // of images; empty: as the chart has it
	downloadURL string // of the published files; empty: the scripts install from their own folder
	nvmlCC      string // the value of NVML_CC
	compiler    string // of C, for the NVML build; empty: that build is omitted
	wheel       wheelProject
	out         string
	work        string // for what is not handed out itself
}

func run(ctx context.Context, args []string) (err error) {
	var r release
	fs := flag.NewFlagSet("packaging", flag.ContinueOnError)
	fs.StringVar(&r.version, "version", "", "version of the program, such as 0.2.0 or 0.2.0+7622bbe2c9f3")
	fs.StringVar(&r.ldflags, "ldflags", "", "flags of the linker")
	fs.StringVar(&r.nfpm, "nfpm", "nfpm", "program nfpm")
	fs.StringVar(&r.imager, "imager", "image", "program of tools/image")
	fs.StringVar(&r.registry, "registry", "", "registry that the chart takes distorch's image from; that of its values.yaml otherwise")
	fs.Func("download-url", "address at which the files will be published", r.setDownloadURL)
	fs.StringVar(&r.nvmlCC, "nvml-cc", "", "C compiler for the image's NVML build, or none; searched for otherwise")
	fs.StringVar(&r.out, "out", "dist", "folder for the files, emptied first")
	wheelName := fs.String("wheel-name", "", "PyPI project of the wheels; without it, none is built")
	containers := fs.Bool("containers", false, "make the container image and the chart alone; other files in the folder stay")
	existing := fs.String("program", "", "write only the pack archive and the wheel of this built program; other files in the folder stay")
	date := fs.Int64("time", 0, "seconds since 1970 that files are dated with")
	if err := fs.Parse(args); err != nil {
		return err
	}
	if r.version == "" || fs.NArg() == 0 && *existing == "" {
		return errors.New("-version and at least one OS/ARCH are needed; `make dist` gives both")
	}
	r.date = time.Unix(max(*date, oldest), 0).UTC()
	if r.wheel, err = newWheelProject(*wheelName, r.version); err != nil {
		return err
	}
	if *existing != "" {
		return r.archiveExisting(ctx, *existing)
	}
	if r.compiler, err = findCompiler(r.nvmlCC); err != nil {
		return err
	}
	if r.work, err = os.MkdirTemp("", "distorch-packaging-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(r.work)) }()
	if !*containers {
		err = os.RemoveAll(r.out)
	}
	if err := errors.Join(err, os.MkdirAll(r.out, 0o755)); err != nil {
		return err
	}
	var programs []built
	for _, target := range fs.Args() {
		p, err := r.build(ctx, target)
		if err == nil && !*containers {
			err = r.pack(ctx, p)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", target, err)
		}
		programs = append(programs, p)
	}
	if err := r.chartAndImage(ctx, programs); err != nil || *containers {
		return err
	}
	return r.rest()
}

// rest are the files that are the same for all systems.
func (r *release) rest() error {
	nodes, err := nodePack("distorch/")
	if err == nil {
		err = r.write(filepath.Join(r.out, "distorch-comfyui.zip"), zipped, nodes)
	}
	if err != nil {
		return fmt.Errorf("node pack: %w", err)
	}
	if r.wheel.name == "" {
		fmt.Fprintln(os.Stderr, "packaging: no wheels and no pack for the Comfy Registry; to build them, set WHEEL_NAME to a PyPI project that you own")
	}
	if err := r.writeRegistryPack(); err != nil {
		return err
	}
	if err := r.writeInstallScripts(filepath.Join("tools", "packaging")); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(r.out, "VERSION"), []byte(r.version+"\n"), 0o644); err != nil {
		return err
	}
	return writeSums(r.out)
}

// built is distorch for one system.
type built struct {
	system, arch string
	path         string // of the binary
	notices      []byte // the terms of its libraries
}

// fileName returns the program's name on its system.
func (p built) fileName() string {
	if p.system == "windows" {
		return "distorch.exe"
	}
	return "distorch"
}

// environment returns the variables with which Go builds the program.
func (p built) environment() []string {
	return append(os.Environ(), "CGO_ENABLED=0", "GOOS="+p.system, "GOARCH="+p.arch)
}

// files returns the licences and, last, the program, all named below folder.
func (p built) files(folder string) ([]file, error) {
	binary, err := os.ReadFile(p.path)
	if err != nil {
		return nil, err
	}
	licence, err := os.ReadFile("LICENSE")
	return []file{
		{folder + "LICENSE", licence, false},
		{folder + "LICENSES-OF-LIBRARIES.txt", p.notices, false},
		{folder + p.fileName(), binary, true},
	}, err
}

// build makes the program for one system.
func (r *release) build(ctx context.Context, target string) (p built, err error) {
	var ok bool
	if p.system, p.arch, ok = strings.Cut(target, "/"); !ok {
		return p, errors.New("want OS/ARCH, such as linux/amd64")
	}
	p.path = filepath.Join(r.work, p.system+"-"+p.arch, p.fileName())
	err = p.compile(ctx, p.environment(), "-ldflags", r.ldflags)
	return p, err
}

// compile builds the program into p.path, and collects the licences of its libraries.
func (p *built) compile(ctx context.Context, env []string, flags ...string) (err error) {
	build := exec.CommandContext(ctx, "go", append(append([]string{"build", "-trimpath"}, flags...), "-o", p.path, "./cmd/distorch")...)
	build.Env, build.Stderr = env, os.Stderr
	if err := build.Run(); err != nil {
		return fmt.Errorf("build: %w", err)
	}
	p.notices, err = licences(ctx, env)
	return err
}

// pack makes the archives of a program, and packages where its system has them.
func (r *release) pack(ctx context.Context, p built) error {
	if _, err := r.writePackArchive(p); err != nil {
		return err
	}
	if err := r.writeWheel(p); err != nil {
		return err
	}
	files, err := p.files("distorch/")
	if err != nil {
		return err
	}
	base := filepath.Join(r.out, "distorch-"+p.system+"-"+p.arch)
	if p.system == "windows" {
		return r.write(base+".zip", zipped, files)
	}
	if err := r.write(base+".tar.gz", tarred, files); err != nil {
		return err
	}
	if p.system != "linux" {
		return nil
	}
	return r.packages(ctx, base, p.arch, p.path, p.notices)
}
