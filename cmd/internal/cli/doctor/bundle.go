// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"archive/zip"
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/redact"
	"github.com/distorch/distorch/model/tensor"
)

// Limits of a bundle's files before compression.
const (
	maxFileBytes   = 8 * tensor.MB
	maxBundleBytes = 64 * tensor.MB
)

// bundleView lists a bundle.
type bundleView struct {
	File    string        `json:"file"` // without its folder
	Files   []bundleFile  `json:"files"`
	Missing []missingPart `json:"missing"`

	redactor redact.Redactor
	total    tensor.Bytes
}

type bundleFile struct {
	Name    string       `json:"name"`
	Bytes   tensor.Bytes `json:"bytes"`
	content []byte
}

// missingPart is something that a bundle should have, and the reason why it does not.
type missingPart struct {
	Part   string `json:"part"`
	Reason string `json:"reason"`
}

// reserveBundle creates the bundle's temporary file. An empty path selects a name with the time.
func reserveBundle(ctx context.Context, path string) (*cmdutil.OutFile, error) {
	if path == "" {
		path = time.Now().Format("distorch-bundle-20060102-150405.zip")
	}
	if !strings.EqualFold(filepath.Ext(path), ".zip") {
		return nil, cmdutil.UsageError(fmt.Errorf("--bundle %s: the file's name must end with .zip; a bundle always covers all machines", path))
	}
	return cmdutil.ReserveFile(ctx, path, 1<<20, 0o600)
}

// add adds a file whose content is redacted already, unless it exceeds a limit.
func (b *bundleView) add(name string, content []byte) {
	switch n := tensor.Bytes(len(content)); {
	case n > maxFileBytes:
		b.omit(name, fmt.Errorf("it has %v, and a file may have %v", n, maxFileBytes))
	case b.total+n > maxBundleBytes:
		b.omit(name, fmt.Errorf("the bundle has reached its limit of %v", maxBundleBytes))
	default:
		b.Files, b.total = append(b.Files, bundleFile{name, n, content}), b.total+n
	}
}

// omit records why a part is missing.
func (b *bundleView) omit(part string, reason error) {
	b.Missing = append(b.Missing, missingPart{output.Clean(part), output.Clean(b.redactor.Text(cmdutil.OneLine(reason)))})
}

// addReport adds a redacted report as text and as JSON.
func (b *bundleView) addReport(name string, v *reportView) error {
	var text, data bytes.Buffer
	if err := errors.Join(v.write(&text), output.WriteJSON(&data, v)); err != nil {
		return err
	}
	b.add(name+".txt", text.Bytes())
	b.add(name+".json", data.Bytes())
	return nil
}

// folderFor returns an unused folder for a machine's files. The name comes from another machine, so
// only harmless characters are kept.
func (b *bundleView) folderFor(machine string) string {
	name := strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || r == '-' {
			return r
		}
		return '_'
	}, machine)
	folder := name + "/"
	for i := 2; slices.ContainsFunc(b.Files, func(f bundleFile) bool { return strings.HasPrefix(strings.ToLower(f.Name), strings.ToLower(folder)) }); i++ {
		folder = fmt.Sprintf("%s-%d/", name, i)
	}
	return folder
}

// list prints the bundle's files and what is missing.
func (b *bundleView) list(w io.Writer) error {
	p := &cmdutil.Printer{W: w}
	p.Table([]string{"FILE", "SIZE"}, cmdutil.Map(b.Files, func(f bundleFile) []string { return []string{f.Name, f.Bytes.String()} }))
	for _, m := range b.Missing {
		p.Line("missing: %s: %s", m.Part, m.Reason)
	}
	p.Line("Secrets and personal paths are removed. Addresses and the names of machines and models remain.")
	return p.Err
}

// encode returns the zip file. It begins with the list.
func (b *bundleView) encode(modified time.Time) ([]byte, error) {
	var list, out bytes.Buffer
	if err := b.list(&list); err != nil {
		return nil, err
	}
	archive := zip.NewWriter(&out)
	for _, f := range append([]bundleFile{{Name: "contents.txt", content: list.Bytes()}}, b.Files...) {
		w, err := archive.CreateHeader(&zip.FileHeader{Name: f.Name, Method: zip.Deflate, Modified: modified})
		if err == nil {
			_, err = w.Write(f.content)
		}
		if err != nil {
			return nil, err
		}
	}
	err := archive.Close()
	return out.Bytes(), err
}

// writeBundle collects the bundle, lists it and writes it. selfTest may be nil. It returns the report
// to print, also if the file could not be written.
func (c *reportCommand) writeBundle(file *cmdutil.OutFile, selfTest *reportView) (*reportView, error) {
	fmt.Fprintln(c.env.Stderr, "distorch: collecting the diagnosis, events, logs and settings")
	b, v, err := c.collect(selfTest)
	if err != nil {
		return selfTest, err
	}
	if selfTest != nil {
		v = selfTest
	}
	listing := c.env.Stdout
	if c.format != output.Table || selfTest != nil { // standard output has only the report then
		listing = c.env.Stderr
	}
	if err := b.list(listing); err != nil {
		return v, err
	}
	if ok, err := c.confirm(file.Path); !ok {
		return v, err
	}
	content, err := b.encode(v.Time)
	if err == nil {
		err = file.Commit(content)
	}
	if err != nil {
		return v, err
	}
	b.File, v.Bundle = filepath.Base(file.Path), b
	_, err = fmt.Fprintf(listing, "wrote %s (%v)\n", file.Path, tensor.Bytes(len(content)))
	return v, err
}

// confirm asks on a terminal whether to write the bundle. A script is not asked.
func (c *reportCommand) confirm(path string) (bool, error) {
	in := c.env.Stdin
	if !output.IsTerminal(in) || !output.IsTerminal(c.env.Stderr) {
		return true, nil
	}
	fmt.Fprintf(c.env.Stderr, "Write these files to %s? [Y/n] ", path)
	agreed := make(chan bool, 1)
	go func() { // A read cannot be interrupted. After Ctrl-C it ends with the process.
		line, err := bufio.NewReader(in).ReadString('\n')
		agreed <- err == nil && slices.Contains([]string{"", "y", "yes"}, strings.ToLower(strings.TrimSpace(line)))
	}()
	select {
	case yes := <-agreed:
		if !yes {
			fmt.Fprintln(c.env.Stderr, "distorch: no bundle was written")
		}
		return yes, nil
	case <-c.cmd.Context().Done():
		return false, context.Cause(c.cmd.Context())
	}
}
