// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"path"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/distorch/distorch/internal/base/plaintext"

	"github.com/distorch/distorch/model/checkpoint"
)

// maxList bounds what is read of a list.
const maxList = 1 << 20

// Model is a file that this node shall have.
type Model struct {
	URL       string `yaml:"url"`        // http, https, or file for a folder of this machine
	Digest    string `yaml:"digest"`     // sha256:HEX of the whole file
	Name      string `yaml:"name"`       // of the file here; empty: as the URL ends
	TokenFile string `yaml:"token_file"` // has what the server wants as a bearer's token; empty: nothing
	Peer      string `yaml:"peer"`       // instead of a URL: name of a model that other nodes have
}

// Read reads a list of models, {models: [{url: URL, digest: sha256:HEX}]}. The error names
// all that is wrong with it.
func Read(file string) ([]Model, error) {
	info, err := os.Stat(file)
	if err != nil {
		return nil, err
	}
	if info.Size() > maxList {
		return nil, fmt.Errorf("%s has more than %d bytes: it is no list of models", file, maxList)
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	text, err := plaintext.DecodeCode(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	var list struct {
		Models []Model `yaml:"models"`
	}
	if err := yaml.Load([]byte(text), &list, yaml.WithKnownFields()); err != nil {
		if unseen := plaintext.Explain(text, err); unseen != nil {
			return nil, fmt.Errorf("%s: %w", file, unseen)
		}
		return nil, fmt.Errorf("%s: %w; wanted is models: [{url: URL, digest: sha256:HEX}]", file, err)
	}
	var wrong []error
	named := map[string]int{}
	for i := range list.Models {
		m := &list.Models[i]
		if err := m.complete(); err != nil {
			wrong = append(wrong, fmt.Errorf("%s: models[%d]: %w", file, i, err))
		} else if other, twice := named[m.Name]; twice {
			wrong = append(wrong, fmt.Errorf("%s: models[%d]: models[%d] is called %s, too; give one another name", file, i, other, m.Name))
		}
		named[m.Name] = i
	}
	return list.Models, errors.Join(wrong...)
}

var digests = regexp.MustCompile(`^sha256:[0-9a-f]{64}$`)

// complete checks a model, and names its file.
func (m *Model) complete() error {
	if m.Peer != "" {
		if m.URL != "" || m.Name != "" || m.TokenFile != "" {
			return fmt.Errorf("peer %s: it has the digest beside it, and nothing else", m.Peer)
		}
		m.Name = m.Peer
		return m.checkDigest(m.Peer)
	}
	u, err := url.Parse(m.URL)
	if err != nil || !(u.Host != "" && (u.Scheme == "http" || u.Scheme == "https") || u.Scheme == "file" && u.Path != "") {
		return fmt.Errorf("url %q: want https://HOST/FILE, or file:///FOLDER/FILE of this machine", shown(m.URL))
	}
	if err := m.checkDigest(shown(m.URL)); err != nil {
		return err
	}
	if m.Name == "" {
		m.Name = path.Base(u.Path)
	}
	if strings.ContainsAny(m.Name, `/\:`) || strings.HasPrefix(m.Name, ".") || !checkpoint.IsCheckpointName(m.Name) {
		return fmt.Errorf("%s: name %q is not a checkpoint name; use one that ends in .safetensors or .gguf", shown(m.URL), m.Name)
	}
	return nil
}

func (m *Model) checkDigest(of string) error {
	if m.Digest = strings.ToLower(m.Digest); !digests.MatchString(m.Digest) {
		return fmt.Errorf("%s: digest %q: want sha256: and 64 hexadecimal digits, as `sha256sum` prints them", of, m.Digest)
	}
	return nil
}

// shown is a URL without what may be secret in it.
func shown(text string) string {
	u, err := url.Parse(text)
	if err != nil {
		return "(not a URL)"
	}
	return (&url.URL{Scheme: u.Scheme, Host: u.Host, Path: u.Path}).String()
}
