// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package redact removes secrets and personal paths from text that a user will publish.
//
// The doctor command and package support import it. It is pure. Paths are filtered by an allowlist:
// a folder keeps its name only if installations commonly have it, such as ComfyUI or site-packages.
package redact

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"errors"
	"io"
	"regexp"
	"slices"
	"strings"
)

const (
	// elided replaces one or more folders of a path.
	elided = "..."
	// delimiters end a file name in running text.
	delimiters = "*?\"'`<>|,;()[]{}= \t"
)

var (
	nameChar = `[^\s/\\:` + regexp.QuoteMeta(delimiters) + `]`
	// A folder name may have spaces. Numbers and options after a path are not taken for its words.
	folderName = nameChar + `+(?: \pL` + nameChar + `*){0,3}`
	pathInText = regexp.MustCompile(`(^|[\s:` + regexp.QuoteMeta(delimiters) + `]|\\n)((?:[A-Za-z]:|~|\.\.?)?(?:[/\\]+` + folderName + `)*[/\\]+` + nameChar + `+)`)

	homeFolder   = regexp.MustCompile(`(?i)^(?:(?:[a-z]:|/mnt/[a-z]|/var)?[/\\]+(?:home|users)[/\\]+[^/\\]+|/root\b)`)
	systemPath   = regexp.MustCompile(`^/(?:dev|proc|sys|usr|etc|lib|bin|sbin|var/run/secrets|distorch[^/]*|v1|api)(?:/|$)|^/[^/]*$`)
	commonFolder = regexp.MustCompile(`(?i)^(?:[a-z]:?|~|\.\.?|comfyui(?:_windows_portable|-shared)?|comfy[ _]desktop|models|checkpoints|diffusion_models|unet|loras|` +
		`\.?venv|bin|scripts|lib|python[\d.]*|python_embed+ed|standalone-env|site-packages|distorch|state|\.local|share|appdata|local|roaming|programdata|windows|` +
		`system32|opt|tmp|mnt|var|data)$`)
	technicalFile = regexp.MustCompile(`(?i)\.(?:safetensors|sft|gguf|py|go|exe|dll|so|json|ya?ml|log|crt|key)$`)
	separators    = regexp.MustCompile(`[/\\]+`)
)

// secrets are patterns whose first group is kept, and whose remainder is a secret.
var secrets = []*regexp.Regexp{
	regexp.MustCompile(`(distorch-join-\d+\.|distorch\d+\.)[\w.=+/-]{8,}`),
	regexp.MustCompile(`(?s)()-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|$)`),
	regexp.MustCompile(`(?i)(\b(?:bearer|authorization: basic) )[\w.=+/-]{8,}`),
	regexp.MustCompile(`(\bhf_)[A-Za-z0-9]{20,}`),
	regexp.MustCompile(`(?i)((?:token|secret|password|api[_-]?key)=\\?"?)[^\s"&\\]+`),
	regexp.MustCompile(`(\w://[^\s"?]+\?)[^\s"\\]+`), // signed download links
}

var urlUser = regexp.MustCompile(`(\w://)[^\s/"]+@`)

// Redactor redacts text. The zero value knows no paths in advance.
type Redactor struct{ known *strings.Replacer }

// New returns a Redactor that knows the given paths. It recognises them and their parents whatever
// characters they contain. In other paths it must guess where a name with spaces ends.
func New(paths ...string) Redactor {
	var all []string
	for _, p := range paths {
		all = append(all, p)
		for _, at := range separators.FindAllStringIndex(p, -1) {
			all = append(all, p[:at[0]])
		}
	}
	slices.SortFunc(all, func(a, b string) int { return cmp.Or(len(b)-len(a), strings.Compare(a, b)) }) // the longest match wins
	var pairs []string
	for _, p := range slices.Compact(all) {
		if !separators.MatchString(p) {
			continue
		}
		plain := strings.Map(replaceDelimiter, p)
		if at := pathInText.FindStringIndex(plain); at == nil || at[0] != 0 {
			plain = "./" + plain // a relative path, which the pattern would miss
		}
		pairs = append(pairs, p, plain, strings.ReplaceAll(p, `\`, `\\`), plain) // logs quote backslashes
	}
	return Redactor{strings.NewReplacer(pairs...)}
}

func replaceDelimiter(r rune) rune {
	if strings.ContainsRune(delimiters, r) {
		return '_'
	}
	return r
}

// Text returns s as valid UTF-8, without secrets and with shortened paths.
func (r Redactor) Text(s string) string {
	s = urlUser.ReplaceAllString(strings.ToValidUTF8(s, "\ufffd"), "${1}REDACTED@")
	for _, secret := range secrets {
		s = secret.ReplaceAllString(s, "${1}REDACTED")
	}
	if r.known != nil {
		s = r.known.Replace(s)
	}
	var out strings.Builder
	done := 0
	for _, m := range pathInText.FindAllStringSubmatchIndex(s, -1) {
		before, path := s[m[2]:m[3]], s[m[4]:m[5]]
		if before == ":" && strings.HasPrefix(path, "//") && !strings.HasPrefix(path, "///") {
			continue // a URL with a host
		}
		if !strings.HasSuffix(path, elided) {
			path = strings.TrimSuffix(path, ".") // the end of a sentence
		}
		out.WriteString(s[done:m[4]])
		out.WriteString(shortenPath(path))
		done = m[4] + len(path)
	}
	return out.String() + s[done:]
}

// shortenPath replaces a home folder by ~ and every uncommon name by an ellipsis.
func shortenPath(path string) string {
	separator := separators.FindString(path)[:1]
	path = homeFolder.ReplaceAllString(path, "~")
	if systemPath.MatchString(path) || path[0] == '\\' && len(separators.FindAllString(path, 2)) == 1 { // or an escape such as \n
		return path
	}
	names := separators.Split(path, -1)
	var kept []string
	for i, name := range names {
		isPublic := name == "" || commonFolder.MatchString(name) || slices.Contains(names[:i], "site-packages") || i == len(names)-1 && technicalFile.MatchString(name)
		switch {
		case isPublic:
			kept = append(kept, name)
		case len(kept) == 0 || kept[len(kept)-1] != elided:
			kept = append(kept, elided)
		}
	}
	return strings.Join(kept, separator)
}

// JSON redacts every string of a JSON value, and keeps the order of its fields.
func (r Redactor) JSON(value []byte) ([]byte, error) {
	var out bytes.Buffer
	dec := jsontext.NewDecoder(bytes.NewReader(value), jsontext.AllowInvalidUTF8(true))
	enc := jsontext.NewEncoder(&out, jsontext.AllowDuplicateNames(true)) // two names may become equal
	for {
		token, err := dec.ReadToken()
		if errors.Is(err, io.EOF) {
			return bytes.TrimSpace(out.Bytes()), nil
		}
		if err != nil {
			return nil, err
		}
		if token.Kind() == '"' {
			token = jsontext.String(r.Text(token.String()))
		}
		if err := enc.WriteToken(token); err != nil {
			return nil, err
		}
	}
}
