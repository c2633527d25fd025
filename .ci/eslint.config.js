'use strict'

const BROWSER_GLOBALS = `AbortController AbortSignal TextEncoder URLSearchParams addEventListener btoa clearTimeout
  document fetch getComputedStyle location scrollTo sessionStorage setTimeout`.split(/\s+/)

module.exports = [
  require('@eslint/js').configs.recommended,
  { languageOptions: { sourceType: 'commonjs' } },
  {
    files: ['**/console/*.js'],
    languageOptions: {
      sourceType: 'module',
      globals: Object.fromEntries(BROWSER_GLOBALS.map((name) => [name, 'readonly'])),
    },
  },
]
